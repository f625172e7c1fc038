"""Programs that check access rights on a real cluster, and measure what they cost."""
