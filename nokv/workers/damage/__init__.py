"""What a worker does when its files fail a check. nokv.manifest.repairs describes the whole repair.

findings.py     records damage, and limits its effects while the worker has to serve damaged files
quarantine.py   keeps damaged files closed until the manifest has decided
process.py      runs these steps in a real process
"""
