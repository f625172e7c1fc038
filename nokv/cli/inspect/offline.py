"""The regions of a stopped node, read from its data directory.

This shows which regions a node holds even if the node does not start. Nothing is written. A running node is refused:
its directory is locked, and the last checkpoint on disk is older than what the node itself reports.
"""

from pathlib import Path

from nokv.cli.common.entry import CommandError
from nokv.manifest.catalog import read_offline
from nokv.manifest.identity import UnknownFormatError
from nokv.proto.region import Region
from nokv.runtime.exit_codes import EXIT_DATA_DIR
from nokv.storage.datadir import DataDirLockedError, DataDirRefusedError, DirectoryKind, inspect, lock_directory
from nokv.storage.engine import StorageError
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.system.paths import is_missing


def read_catalog(data_dir: Path) -> list[tuple[Region, str]]:
    """The regions in the last checkpoint in key order, each with its state on this node ("elsewhere": no replica).

    Raises:
        CommandError: the directory is in use, damaged, of another format, or not one of a node.
    """
    try:
        if (
            inspect(data_dir, DirectoryKind.NODE) is None
            or inspect(data_dir / "manifest", DirectoryKind.MANIFEST) is None
        ):
            return []
        with lock_directory(data_dir / "manifest") as holder:
            if holder is not None:
                raise DataDirLockedError(data_dir / "manifest", holder)
            return _read(data_dir / "manifest" / "lmdb")
    except (DataDirRefusedError, UnknownFormatError) as error:
        raise CommandError(str(error), EXIT_DATA_DIR) from error
    except StorageError as error:
        raise CommandError(f"{data_dir}: {error}", EXIT_DATA_DIR) from error


def _read(path: Path) -> list[tuple[Region, str]]:
    if is_missing(path / DATA_FILE):
        return []  # the first start was interrupted
    with LmdbReader(path) as reader:
        catalog = read_offline(reader)
    if catalog is None:
        return []
    found = [(entry.region, entry.region.state.name.lower()) for entry in catalog.entries]
    found += [(region, "elsewhere") for region in catalog.elsewhere]
    return sorted(found, key=lambda pair: (pair[0].start, pair[0].id))
