"""The keys of Redis as keys of the store.

layout           which stored keys a string or a collection has
keyspace         the strings and collections that the commands of one transaction see
collection       the elements of one collection, as an ordered map
chunks           stores large elements as several values
guesses          lets a transaction skip its reads
reserved         the keys of tables, queues and locks, which the gateway leaves alone
listing          the names of all keys of a range
key_counts       counts the keys of each database for INFO
"""
