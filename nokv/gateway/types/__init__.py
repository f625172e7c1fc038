"""The commands on collections. Each type keeps its elements in a `nokv.gateway.data.collection.Collection`."""
