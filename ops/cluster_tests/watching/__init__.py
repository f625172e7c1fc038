"""Programs that check the guarantees of watches under faults, and measure what watches cost."""
