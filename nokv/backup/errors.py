"""The failures of backups and restores. Failures of a disk or an object store are OSErrors."""


class BackupDamagedError(Exception):
    """The backup is damaged. The text names file and position."""


class BackupRefusedError(Exception):
    """The backup cannot be made or used as requested. The text says why and what to do."""


class WriteConflictError(BackupRefusedError):
    """A conditional write was refused, because another program has changed the file."""


class StorageUnavailableError(OSError):
    """The object store does not answer, or has failed. A write may have taken effect, or may still do so."""


class StorageConfigError(OSError):
    """A library, the bucket, the credentials or a permission is missing or wrong."""


class CredentialsExpiredError(StorageConfigError):
    """Temporary credentials have expired, and their source has no newer credentials."""
