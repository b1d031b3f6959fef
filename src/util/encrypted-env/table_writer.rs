//! A writer of table files that owns its options, and so keeps their `Env` alive.

use std::{path::Path, sync::Arc};

use rocksdb::{Error, Options, SstFileWriter};

/// An [`SstFileWriter`] without a lifetime. Its methods return the errors of that type.
pub struct TableWriter {
    /// Dropped before the options, and never handed out.
    writer: SstFileWriter<'static>,
    _options: Arc<Options>,
}

impl TableWriter {
    pub fn create(options: Options, path: &Path) -> Result<Self, Error> {
        let options = Arc::new(options);
        #[expect(unsafe_code, reason = "a field cannot borrow another")]
        // SAFETY: the options neither move nor change, and outlive the writer.
        let writer = SstFileWriter::create(unsafe { &*Arc::as_ptr(&options) });
        writer.open(path)?;
        Ok(Self { writer, _options: options })
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.writer.put(key, value)
    }

    pub fn delete_range(&mut self, start: &[u8], end: &[u8]) -> Result<(), Error> {
        self.writer.delete_range(start, end)
    }

    pub fn file_size(&self) -> u64 {
        self.writer.file_size()
    }

    pub fn finish(&mut self) -> Result<(), Error> {
        self.writer.finish()
    }
}
