//! Paths in configuration files.

use std::path::{Path, PathBuf};

/// Resolves `path` relative to the directory of the file `config`, so that a server and its data can be moved
/// together. Earlier builds resolved it relative to the working directory; that location is used if it alone
/// contains the marker `file`.
pub fn resolve_dir(config: &Path, path: &Path, file: &str) -> PathBuf {
    let own = config.parent().unwrap_or(Path::new("")).join(path);
    if !own.join(file).exists() && path.join(file).exists() { path.to_owned() } else { own }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_path_starts_at_the_file_that_names_it() {
        let dir = std::env::temp_dir().join(format!("cairn-paths-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("data")).unwrap();
        let config = dir.join("config.toml");
        let beside = |config: &Path, path: &str| resolve_dir(config, Path::new(path), "lib.rs");
        assert_eq!(beside(&config, "data"), dir.join("data"));
        assert_eq!(beside(&config, "/srv/data"), Path::new("/srv/data"));
        assert_eq!(beside(&config, "not-there-yet"), dir.join("not-there-yet"));
        assert_eq!(beside(Path::new("config.toml"), "data"), Path::new("data"));
        // Tests run in the directory of their crate, which contains `src`. The directory of the configuration
        // does not.
        assert_eq!(beside(&config, "src"), Path::new("src"));
        assert_eq!(
            super::resolve_dir(&config, Path::new("src"), "identity"),
            dir.join("src"),
            "`src` contains no server"
        );
        std::fs::remove_dir_all(dir).unwrap();
    }
}
