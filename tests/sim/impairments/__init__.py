"""Impairments, which are lasting problems of one store or link, and the check that regions stay available."""
