"""The index of key ranges without values, which lets scans skip deleted and expired keys."""
