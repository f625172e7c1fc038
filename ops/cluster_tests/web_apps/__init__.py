"""The program `web-apps` (run.py), and the Django application that it runs beside ops/examples/shop."""
