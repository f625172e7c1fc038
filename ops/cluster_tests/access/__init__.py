"""Programs that check access control on a real cluster, and measure what they cost."""
