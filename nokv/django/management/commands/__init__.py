"""The commands that `manage.py` gets from the application `nokv.django`."""
