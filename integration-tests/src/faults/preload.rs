//! Small libraries in C that replace functions of the C library in another program, by `LD_PRELOAD`.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

/// A compiled library.
pub(crate) struct Library(Vec<u8>);

impl Library {
    pub(crate) fn compile(source: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        fs::write(folder.path().join("lib.c"), source).expect("a source file");
        let compiler = Command::new("cc")
            .args(["-O2", "-Wall", "-Werror", "-shared", "-fPIC"])
            .args(["-o", "lib.so", "lib.c", "-ldl"])
            .current_dir(&folder)
            .output()
            .expect("a C compiler");
        let said = String::from_utf8_lossy(&compiler.stderr);
        assert!(compiler.status.success(), "{said}");
        Self(fs::read(folder.path().join("lib.so")).expect("the library"))
    }

    /// Writes it to a file that everybody can load: a server may run as another user.
    pub(crate) fn write(&self, path: &Path) {
        fs::write(path, &self.0).expect("a file for the library");
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("chmod");
    }
}
