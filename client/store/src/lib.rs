//! A directory of a Cairn cluster as an `ObjectStore`.
