"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client.transactional import Transactional, TransactionalAsync, transactional, transactional_async

__all__ = ["Transactional", "TransactionalAsync", "transactional", "transactional_async"]
