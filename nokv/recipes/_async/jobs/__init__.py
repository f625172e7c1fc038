"""The requests with which a queue adds, claims, schedules and sweeps its jobs."""
