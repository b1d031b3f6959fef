//! A writer of table files that owns its options, and so keeps their `Env` alive.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rocksdb::{Error, Options, SstFileWriter};

const SYNC_BYTES: u64 = 2 << 20;

/// An [`SstFileWriter`] without a lifetime. Most methods return the errors of that type.
pub struct TableWriter {
    /// Dropped before the options, and never handed out.
    writer: SstFileWriter<'static>,
    _options: Arc<Options>,
    path: PathBuf,
    synced_bytes: u64,
}

impl TableWriter {
    pub fn create(options: Options, path: &Path) -> Result<Self, Error> {
        let options = Arc::new(options);
        #[expect(unsafe_code, reason = "a field cannot borrow another")]
        // SAFETY: the options neither move nor change, and outlive the writer.
        let writer = SstFileWriter::create(unsafe { &*Arc::as_ptr(&options) });
        writer.open(path)?;
        Ok(Self { writer, _options: options, path: path.to_owned(), synced_bytes: 0 })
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

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Syncs the file if it has grown enough. In such steps, the syncs of the Raft log do not wait for that of
    /// a whole file.
    pub fn sync_step(&mut self) -> io::Result<()> {
        if self.file_size() < self.synced_bytes + SYNC_BYTES {
            return Ok(());
        }
        self.synced_bytes = self.file_size();
        File::open(&self.path)?.sync_data()
    }

    pub fn finish(&mut self) -> Result<(), Error> {
        self.writer.finish()
    }
}
