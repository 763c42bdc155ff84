"""The Cairn file system for Python. Its installation registers `cairn://` with fsspec."""

from cairnfs._filesystem import CairnFileSystem

__all__ = ["CairnFileSystem"]
