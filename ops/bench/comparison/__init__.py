"""What the comparisons have in common: cases, options, rounds of measurements, and their results."""
