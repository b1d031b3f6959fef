//! A zip file in memory that stays below a size.

use std::io::{self, Cursor, Write};

use zip::{CompressionMethod, ZipWriter, write::SimpleFileOptions};

/// More than the headers of a file, without its name.
const HEADER_BYTES: usize = 256;
/// The name and the maximum size of the file with the notes.
const NOTES: &str = "notes.txt";
const NOTES_BYTES_MAX: usize = 256 << 10;

/// The files of a bundle, and notes on what it lacks.
pub(super) struct Bundle {
    zip: ZipWriter<Cursor<Vec<u8>>>,
    /// What is not written yet: the index, the notes, and perhaps all of the last file.
    index_bytes: usize,
    last_file_bytes: usize,
    bytes_max: usize,
    notes: Vec<String>,
}

impl Bundle {
    pub(super) fn new(bytes_max: usize) -> Self {
        let zip = ZipWriter::new(Cursor::default());
        let index_bytes = stored_bytes(NOTES, NOTES_BYTES_MAX);
        Self { zip, index_bytes, last_file_bytes: 0, bytes_max, notes: Vec::new() }
    }

    /// Records that something is missing.
    pub(super) fn note(&mut self, text: String) {
        self.notes.push(tombolo_text::printable(&text).into_owned());
    }

    /// Adds a file if there is room for it, and otherwise a note.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let bytes = stored_bytes(name, content.len());
        let written = self.zip.get_ref().map_or(0, |buffer| buffer.get_ref().len());
        let used = written + self.index_bytes + self.last_file_bytes;
        if self.bytes_max < used + bytes {
            self.note(format!("{name}: left out, because the bundle is full"));
            return Ok(());
        }
        self.index_bytes += stored_bytes(name, 0);
        self.last_file_bytes = bytes;
        self.write(name, content)
    }

    /// Returns the zip file, and the notes.
    pub(super) fn finish(mut self, heading: &str) -> io::Result<(Vec<u8>, Vec<String>)> {
        let notes = if self.notes.is_empty() { "Nothing is missing." } else { "Missing:" };
        let mut text = format!("{heading}\n\n{notes}\n");
        text.extend(self.notes.iter().map(|note| format!("{note}\n")));
        text.truncate(text.floor_char_boundary(NOTES_BYTES_MAX));
        self.write(NOTES, text.as_bytes())?;
        Ok((self.zip.finish()?.into_inner(), self.notes))
    }

    fn write(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
        self.zip.start_file(name, options)?;
        self.zip.write_all(content)
    }
}

/// The most that a file adds. Compression slightly enlarges random bytes.
const fn stored_bytes(name: &str, length: usize) -> usize {
    HEADER_BYTES + name.len() + length + length / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_do_not_fit_are_left_out_and_noted() {
        let mut random = vec![0; 100 << 10];
        blake3::Hasher::new().finalize_xof().fill(&mut random);
        let mut bundle = Bundle::new(1 << 20);
        (0..12).for_each(|number| bundle.add(&format!("large-{number}"), &random).unwrap());
        bundle.add("small", b"text").unwrap();
        let (zip, notes) = bundle.finish("heading").unwrap();

        assert!((600 << 10..=1 << 20).contains(&zip.len()), "{}", zip.len());
        let mut zip = zip::ZipArchive::new(Cursor::new(zip)).unwrap();
        assert_eq!(zip.len() + notes.len(), 14);
        assert!(zip.by_name("small").is_ok());
        let text = io::read_to_string(zip.by_name(NOTES).unwrap()).unwrap();
        assert!(text.contains("large-11: left out, because the bundle is full"), "{text}");
    }
}
