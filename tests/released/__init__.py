"""What releases have left behind: the data that each has stored, and the public names and texts of the last one."""
