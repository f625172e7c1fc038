"""The commands on strings and collections. A collection keeps its elements in `nokv.gateway.data.collection`."""
