//! For systems that do not report changes of a file, or only to processes that have opened it: the file is polled.

use std::{io, path::Path};

use crate::wait::waiters::FileEvent;

#[derive(Debug)]
pub(crate) struct FileWatch;

impl FileWatch {
    pub(crate) fn start(
        _path: &Path,
        _on_event: impl Fn(FileEvent) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn await_write(&self) -> bool {
        false
    }
}

pub(crate) fn notify(_path: &Path, _seq: i64) {}
