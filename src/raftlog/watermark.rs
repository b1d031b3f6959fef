//! The watermark file: a lower bound of the durable log, to detect data loss, and the owner of the
//! log.
//!
//! A log cannot tell whether it has lost its end; the watermark can.
//! For each group it holds a lower bound of the durable state (last entry, vote). It is raised
//! occasionally, *after* a sync, and lowered *before* a record that shortens the log is written. So
//! at any crash, watermark <= log. A vote is in the file before it is reported as durable, so it has two
//! copies.
//!
//! The claims of groups in doubt follow the marks, where earlier releases ignore them. The mark of such a
//! group stays at the floor of its claim, so those releases refuse a log that has lost durable entries.
//!
//! The file has two slots, written alternately, each with a generation and a checksum. The valid
//! slot with the highest generation counts, so a torn write leaves the previous content intact.
//! Lowering writes both slots, so that a higher bound can never reappear.
//!
//! ```text
//! slot: magic 8 | version u32 | len u32 | generation u64 | crc u32 | payload (len bytes)
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use tombolo_files::sync_dir;

use crate::{
    LogError,
    doubt::Doubt,
    frame::{checksum, decode_summary, encode_summary, u32_at, u64_at},
    segment::{create_file, read_up_to},
    types::{Identity, LogId, Mark, Vote},
};

/// The maximum number of groups whose marks and claims fit into a slot.
pub(crate) const MAX_GROUPS: usize = 3072;

const SLOT_BYTES: u64 = 256 * 1024;
const HEADER_BYTES: usize = 28;
const MAGIC: [u8; 8] = *b"TOMBOWTR";
const VERSION: u32 = 1;

/// The content of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) identity: Option<Identity>,
    pub(crate) marks: Marks,
}

/// The lower bounds of all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    /// The newest segment.
    pub(crate) head: u32,
    pub(crate) groups: BTreeMap<u64, Mark>,
    pub(crate) doubts: BTreeMap<u64, Doubt>,
}

#[derive(Debug)]
struct StoredContent {
    generation: u64,
    content: Content,
    /// The marks include a lost entry, and must not change any more.
    is_final: bool,
}

#[derive(Debug)]
pub(crate) struct Watermark {
    path: PathBuf,
    file: File,
    stored: Mutex<StoredContent>,
    /// The durable state of the log; the file follows with a delay. Lock order: after `stored`.
    durable: Mutex<Marks>,
}

/// The bound for a group whose log is about to be truncated, or whose vote is about to be replaced
/// by an older one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoweredMark {
    Last(Option<LogId>),
    Vote(Vote),
    /// Entries are about to be lost.
    Claim(Doubt),
}

impl Watermark {
    pub(crate) fn path_in(dir: &Path) -> PathBuf {
        dir.join("watermark")
    }

    /// Creates an empty file atomically.
    pub(crate) fn create(dir: &Path) -> Result<Self, LogError> {
        let path = Self::path_in(dir);
        let temporary = path.with_extension("tmp");
        let file = create_file(&temporary).map_err(LogError::io("create", &temporary))?;
        let content = Content::default();
        write_slot(&file, 1, &content)
            .and_then(|()| write_slot(&file, 2, &content))
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::rename(&temporary, &path))
            .and_then(|()| sync_dir(dir))
            .map_err(LogError::io("create", &path))?;
        Ok(Self::with(path, file, StoredContent { generation: 2, content, is_final: false }))
    }

    pub(crate) fn open(dir: &Path) -> Result<Self, LogError> {
        let path = Self::path_in(dir);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(LogError::io("open", &path))?;
        let mut best: Option<StoredContent> = None;
        for slot in 0..2 {
            let found = read_slot(&file, slot, &path)?;
            if let Some(found) = found
                && best.as_ref().is_none_or(|best| best.generation < found.generation)
            {
                best = Some(found);
            }
        }
        match best {
            Some(stored) => Ok(Self::with(path, file, stored)),
            None => Err(LogError::WatermarkUnreadable { file: path }),
        }
    }

    fn with(path: PathBuf, file: File, stored: StoredContent) -> Self {
        Self { path, file, stored: Mutex::new(stored), durable: Mutex::default() }
    }

    pub(crate) fn content(&self) -> Content {
        self.stored.lock().content.clone()
    }

    pub(crate) fn set_identity(&self, identity: Identity) -> Result<(), LogError> {
        let mut stored = self.stored.lock();
        stored.content.identity = Some(identity);
        self.write_both(&mut stored).map_err(LogError::io("write", &self.path))
    }

    /// Sets the state of the log at open, before the first write.
    pub(crate) fn start(&self, marks: Marks) {
        *self.durable.lock() = marks;
    }

    /// Writes that state, which damage may have made lower than the file's.
    pub(crate) fn store_start(&self) -> Result<(), LogError> {
        let mut stored = self.stored.lock();
        stored.content.marks = self.durable.lock().clone();
        self.write_both(&mut stored).map_err(LogError::io("write", &self.path))
    }

    /// Records a durable state in memory. [`raise`](Self::raise) writes it.
    pub(crate) fn record_group(&self, group: u64, mark: Mark) {
        let mut durable = self.durable.lock();
        durable.groups.insert(group, mark);
        if durable.doubts.get(&group).is_some_and(|doubt| Some(doubt.claim) <= mark.last) {
            durable.doubts.remove(&group);
        }
    }

    pub(crate) fn claim(&self, group: u64) -> Option<LogId> {
        Some(self.durable.lock().doubts.get(&group)?.claim)
    }

    /// Lowers a claim in memory. [`raise`](Self::raise) writes it.
    pub(crate) fn lower_claim(&self, group: u64, bound: Option<LogId>) {
        let mut durable = self.durable.lock();
        let Some(Doubt { claim, floor }) = durable.doubts.remove(&group) else { return };
        let last = durable.groups.get(&group).and_then(|mark| mark.last);
        if let Some(claim) = bound.min(Some(claim)).max(floor).filter(|it| last < Some(*it)) {
            durable.doubts.insert(group, Doubt { claim, floor });
        }
    }

    /// Returns the last durable entry of a group.
    pub(crate) fn last(&self, group: u64) -> Option<LogId> {
        self.durable.lock().groups.get(&group)?.last
    }

    /// Records a new segment in memory. [`raise`](Self::raise) writes it.
    pub(crate) fn record_head(&self, head: u32) {
        self.durable.lock().head = head;
    }

    /// Writes the current durable state to the file. Returns whether it had changed.
    pub(crate) fn raise(&self) -> io::Result<bool> {
        // Holding both locks makes a concurrent `lower` wait, and then overwrite this state.
        let mut stored = self.stored.lock();
        let marks = self.durable.lock().clone();
        if stored.is_final || marks == stored.content.marks {
            return Ok(false);
        }
        stored.content.marks = marks;
        self.write(&mut stored).map(|()| true)
    }

    /// Lowers the bounds before records that shorten the log are written. Durable on return.
    pub(crate) fn lower(&self, changes: &[(u64, LoweredMark)]) -> io::Result<()> {
        {
            let mut durable = self.durable.lock();
            for (group, change) in changes {
                change.apply(*group, &mut durable);
            }
        }
        let mut stored = self.stored.lock();
        if stored.is_final {
            return Ok(());
        }
        let mut changed = false;
        for (group, change) in changes {
            changed |= change.apply(*group, &mut stored.content.marks);
        }
        if changed {
            self.write_both(&mut stored)?;
        }
        Ok(())
    }

    /// Records an entry that was durable but has been lost, so that the log cannot be opened again.
    /// Durable on return, and final.
    pub(crate) fn record_lost(&self, group: u64, lost: LogId) -> io::Result<()> {
        let mut stored = self.stored.lock();
        stored.content.marks.groups.entry(group).or_default().last = Some(lost);
        stored.content.marks.doubts.remove(&group);
        stored.is_final = true;
        self.write_both(&mut stored)
    }

    fn write_both(&self, stored: &mut StoredContent) -> io::Result<()> {
        self.write(stored)?;
        self.write(stored)
    }

    fn write(&self, stored: &mut StoredContent) -> io::Result<()> {
        stored.generation += 1;
        write_slot(&self.file, stored.generation, &stored.content)?;
        self.file.sync_data()
    }
}

impl LoweredMark {
    /// Returns whether the mark has changed.
    fn apply(self, group: u64, marks: &mut Marks) -> bool {
        let mark = marks.groups.entry(group).or_default();
        let before = *mark;
        match self {
            Self::Claim(doubt) => {
                let doubt = doubt.join(marks.doubts.remove(&group));
                marks.doubts.insert(group, doubt);
                return true;
            }
            Self::Last(last) => {
                if mark.last.map(|id| id.index) > last.map(|id| id.index) {
                    mark.last = last;
                }
            }
            Self::Vote(vote) => {
                if mark.vote > Some(vote) {
                    mark.vote = Some(vote);
                }
            }
        }
        *mark != before
    }
}

fn write_slot(file: &File, generation: u64, content: &Content) -> io::Result<()> {
    let payload = encode(content)?;
    let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    let mut out = Vec::with_capacity(HEADER_BYTES + payload.len());
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&generation.to_le_bytes());
    let crc = checksum(checksum(0, &out), &payload);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(&payload);
    if out.len() as u64 > SLOT_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the watermark does not fit into its slot",
        ));
    }
    file.write_all_at(&out, (generation % 2) * SLOT_BYTES)
}

/// Returns `None` if the slot is torn or damaged.
fn read_slot(file: &File, slot: u64, path: &Path) -> Result<Option<StoredContent>, LogError> {
    let read =
        |buf: &mut [u8], offset| read_up_to(file, buf, offset).map_err(LogError::io("read", path));
    let mut header = [0; HEADER_BYTES];
    let offset = slot * SLOT_BYTES;
    if read(&mut header, offset)? < HEADER_BYTES || header[0..8] != MAGIC {
        return Ok(None);
    }
    let len = u64::from(u32_at(&header, 12));
    if len > SLOT_BYTES - HEADER_BYTES as u64 {
        return Ok(None);
    }
    let mut payload = vec![0; usize::try_from(len).unwrap_or(0)];
    let complete = read(&mut payload, offset + HEADER_BYTES as u64)? == payload.len();
    if !complete || checksum(checksum(0, &header[..24]), &payload) != u32_at(&header, 24) {
        return Ok(None);
    }
    let version = u32_at(&header, 8);
    match decode(&payload) {
        Some(content) if version == VERSION => {
            Ok(Some(StoredContent { generation: u64_at(&header, 16), content, is_final: false }))
        }
        Some(_) | None => Err(LogError::Unsupported {
            file: path.to_owned(),
            what: format!("watermark format {version}"),
        }),
    }
}

fn encode(content: &Content) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    out.extend_from_slice(&content.marks.head.to_le_bytes());
    out.push(u8::from(content.identity.is_some()));
    if let Some(identity) = &content.identity {
        for text in [&identity.cluster_id, &identity.region, &identity.directory_id] {
            let len = u16::try_from(text.len()).map_err(|_| {
                io::Error::new(io::ErrorKind::InvalidInput, "a name in the identity is too long")
            })?;
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(text.as_bytes());
        }
        out.extend_from_slice(&identity.node_id.to_le_bytes());
        out.extend_from_slice(&identity.incarnation.to_le_bytes());
        out.extend_from_slice(&identity.shard_count.to_le_bytes());
    }
    out.extend_from_slice(
        &u32::try_from(content.marks.groups.len()).unwrap_or(u32::MAX).to_le_bytes(),
    );
    for (group, mark) in &content.marks.groups {
        let floor = content.marks.doubts.get(group).and_then(|doubt| doubt.floor);
        let mark = Mark { last: mark.last.max(floor), ..*mark };
        let committed = mark.vote.is_some_and(|vote| vote.committed);
        let flags = u8::from(mark.last.is_some())
            | u8::from(mark.vote.is_some()) << 1
            | u8::from(committed) << 2;
        let last = mark.last.unwrap_or(LogId { term: 0, node: 0, index: 0 });
        let vote = mark.vote.unwrap_or(Vote { term: 0, node: 0, committed: false });
        out.extend_from_slice(&group.to_le_bytes());
        out.push(flags);
        for number in [last.term, last.node, last.index, vote.term, vote.node] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }
    encode_summary(&mut out, content.marks.doubts.iter().map(|(group, it)| (*group, it.claim)));
    Ok(out)
}

fn decode(bytes: &[u8]) -> Option<Content> {
    let mut rest = bytes;
    let head = take_u32(&mut rest)?;
    let identity = if take(&mut rest, 1)? == [1] {
        let cluster_id = take_text(&mut rest)?;
        let region = take_text(&mut rest)?;
        let directory_id = take_text(&mut rest)?;
        let node_id = take_u64(&mut rest)?;
        let (incarnation, shard_count) = (take_u32(&mut rest)?, take_u32(&mut rest)?);
        Some(Identity { cluster_id, region, node_id, directory_id, incarnation, shard_count })
    } else {
        None
    };
    let mut groups = BTreeMap::new();
    for _ in 0..take_u32(&mut rest)? {
        let group = take_u64(&mut rest)?;
        let flags = take(&mut rest, 1)?[0];
        let last = LogId {
            term: take_u64(&mut rest)?,
            node: take_u64(&mut rest)?,
            index: take_u64(&mut rest)?,
        };
        let vote = Vote {
            term: take_u64(&mut rest)?,
            node: take_u64(&mut rest)?,
            committed: flags & 4 != 0,
        };
        let mark =
            Mark { last: (flags & 1 != 0).then_some(last), vote: (flags & 2 != 0).then_some(vote) };
        groups.insert(group, mark);
    }
    // The comparison of the marks with the log yields the floors.
    let doubt = |(group, claim)| (group, Doubt { claim, floor: None });
    let doubts = decode_summary(rest).into_iter().map(doubt).collect();
    Some(Content { identity, marks: Marks { head, groups, doubts } })
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, left) = rest.split_at_checked(len)?;
    *rest = left;
    Some(taken)
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    take(rest, 4).map(|bytes| u32_at(bytes, 0))
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    take(rest, 8).map(|bytes| u64_at(bytes, 0))
}

fn take_text(rest: &mut &[u8]) -> Option<String> {
    let len = take(rest, 2)?;
    let len = usize::from(u16::from_le_bytes([len[0], len[1]]));
    String::from_utf8(take(rest, len)?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId { term: 1, node: 1, index }
    }

    fn mark(index: u64) -> Mark {
        Mark { last: Some(id(index)), vote: Some(Vote { term: 1, node: 2, committed: true }) }
    }

    fn identity() -> Identity {
        Identity {
            cluster_id: "demo".into(),
            region: "us".into(),
            node_id: 3,
            directory_id: "d".into(),
            incarnation: 4,
            shard_count: 5,
        }
    }

    #[test]
    fn one_damaged_slot_is_tolerated_and_two_are_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mark_file = Watermark::create(dir.path()).unwrap();
        mark_file.set_identity(identity()).unwrap();
        for index in 1..4 {
            mark_file.record_group(7, mark(index));
            assert!(mark_file.raise().unwrap());
            assert!(!mark_file.raise().unwrap());
        }
        drop(mark_file);
        let path = Watermark::path_in(dir.path());
        let good = fs::read(&path).unwrap();
        let reopened = Watermark::open(dir.path()).unwrap().content();
        assert_eq!(reopened.marks.groups[&7], mark(3));
        assert_eq!(reopened.identity, Some(identity()));

        let second = usize::try_from(SLOT_BYTES).unwrap();
        for offset in [0, 10, 26, 40, second, second + 10, second + 26, second + 40] {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            fs::write(&path, &bad).unwrap();
            let found = Watermark::open(dir.path()).unwrap().content().marks.groups[&7];
            assert!(found == mark(2) || found == mark(3), "{found}");
        }
        let mut bad = good;
        bad[30] ^= 1;
        bad[usize::try_from(SLOT_BYTES).unwrap() + 30] ^= 1;
        fs::write(&path, &bad).unwrap();
        assert!(matches!(Watermark::open(dir.path()), Err(LogError::WatermarkUnreadable { .. })));
    }

    #[test]
    fn a_lowered_mark_never_reappears() {
        let dir = tempfile::tempdir().unwrap();
        let mark_file = Watermark::create(dir.path()).unwrap();
        mark_file.record_group(7, mark(9));
        mark_file.raise().unwrap();
        mark_file.lower(&[(7, LoweredMark::Last(Some(id(4))))]).unwrap();
        assert!(!mark_file.raise().unwrap(), "what is durable was lowered as well");
        drop(mark_file);
        let path = Watermark::path_in(dir.path());
        let good = fs::read(&path).unwrap();
        for slot in [0, usize::try_from(SLOT_BYTES).unwrap()] {
            let mut bad = good.clone();
            bad[slot + 30] ^= 1;
            fs::write(&path, &bad).unwrap();
            let content = Watermark::open(dir.path()).unwrap().content();
            assert_eq!(content.marks.groups[&7].last, Some(id(4)));
        }
    }

    #[test]
    fn the_marks_and_claims_of_all_groups_fit_into_a_slot() {
        let dir = tempfile::tempdir().unwrap();
        let mark_file = Watermark::create(dir.path()).unwrap();
        for group in 0..MAX_GROUPS as u64 {
            mark_file.record_group(group, mark(group));
        }
        let claim = |group| (group, LoweredMark::Claim(Doubt { claim: id(5000), floor: None }));
        mark_file.lower(&Vec::from_iter((0..MAX_GROUPS as u64).map(claim))).unwrap();
        mark_file.raise().unwrap();
        let marks = Watermark::open(dir.path()).unwrap().content().marks;
        assert_eq!((marks.groups.len(), marks.doubts.len()), (MAX_GROUPS, MAX_GROUPS));
    }
}
