"""Runs the files of ops/kubernetes in namespaces of Linux, without a real Kubernetes."""
