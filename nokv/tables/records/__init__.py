"""The stored form of records, and how it differs between the versions of a program.

codec           converts between the records of a program and their stored bytes
field_types     what a record type says about a field: its types, and how it is stored
fields          reads the values of an index from a record, or from its stored form
kinds           the Structs of a tagged union, and the indexed fields that only some of them have
stored_types    describes a record type for the history
unknown_fields  keeps the stored fields that the record type of a writer lacks
versions        migrations, and the version in the bytes of a record
"""
