"""The paths that users type, and the text files that they edit."""

from __future__ import annotations

import os
from pathlib import Path, PurePath
from typing import Final

from zmqraft.errors import ConfigurationError

#: UTF-8, with or without the byte order mark that some Windows editors write.
TEXT_ENCODING: Final = "utf-8-sig"


def read_text(path: Path) -> str:
    """Return the content of a text file.

    Raises:
        ConfigurationError: The file is not UTF-8, or is unreadable. In that case, the cause is an OSError.
    """
    try:
        return path.read_text(encoding=TEXT_ENCODING)
    except OSError as error:
        raise ConfigurationError(f"{path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigurationError(f"{path}: not UTF-8 at byte {error.start}, in line {line}; save it as UTF-8") from None


def expand_path(path: str | PurePath) -> Path:
    """Return the path with the home directory in place of a leading ``~`` or ``~user``. This is idempotent.

    Raises:
        ConfigurationError: The home directory is unknown.
    """
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise ConfigurationError(
            f"found no home directory for {expanded}; write the full path, or ./{expanded} if ~ is part of the name"
        )
    result = Path(expanded)
    # `Path` drops the "./" that keeps "./~" from being expanded.
    return result.absolute() if str(result).startswith("~") else result


def data_path(path: str | PurePath, base: Path = Path()) -> Path:
    """Return the absolute path of a peer's data, with ``~`` expanded. A relative path starts at ``base``.

    Data may be in a directory named ``~``, where zmq-raft puts it. Peers that overlooked their data there would create
    an empty cluster, or return to older data in the home directory.

    Raises:
        ConfigurationError: The path also exists with a literal ``~``, or the home directory is unknown.
    """
    literal = (base / path).absolute()
    if not str(path).startswith("~"):
        return literal
    expanded = expand_path(path).absolute()
    if os.path.lexists(literal) and os.path.realpath(literal) != os.path.realpath(expanded):
        raise ConfigurationError(
            f"{path} means {expanded}, but {literal} exists, and may have the peer's data. To keep that data, write "
            f"./{path} or its full path. Otherwise, write {expanded}"
        )
    return expanded
