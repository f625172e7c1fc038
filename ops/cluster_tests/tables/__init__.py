"""Programs that use tables from several processes, kill a node or a builder, and check the result."""
