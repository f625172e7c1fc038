"""An order service for many customers, with FastAPI and NoKV. README.md explains how to run it."""
