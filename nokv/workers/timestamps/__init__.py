"""What a worker requests from the oracle and knows about its time."""
