"""Shows where a call spends its CPU time."""
