"""The comparisons, and what they have in common: cases, options, rounds of measurements, and their results."""
