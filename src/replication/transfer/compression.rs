//! Compresses the parts of a stream.
//!
//! Single records compress badly, so the parts of a namespace continue one zstd frame, its *context*. Namespaces never
//! share a context: the lengths of parts would let the writer of one namespace guess the values of another.
//! Within one part, they would still let a writer guess the values of its own namespace. So users and tokens are never
//! compressed, and neither are the namespaces that require encryption.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tombolo_core::NamespaceId;
use tombolo_proto::internal::v1 as pb;
use zstd::{
    stream::write::{Decoder, Encoder},
    zstd_safe::CParameter,
};

use super::window::PART_BYTES_MAX;

const LEVEL: i32 = 3;
/// A context remembers 32 KiB, and needs about 300 KiB of memory on each side.
const WINDOW_LOG: u32 = 15;
const HASH_LOG: u32 = 13;
const STREAM_CONTEXTS_MAX: usize = 4;
/// Beyond these, a node compresses each part alone.
const NODE_CONTEXTS_MAX: usize = 128;
/// The sender drops a context that it has not used for this long.
const SENDER_IDLE_MAX: Duration = Duration::from_secs(60);
/// Longer than that, and than any part is on its way.
const RECEIVER_IDLE_MAX: Duration = Duration::from_secs(600);

/// The contexts that a node may still create for sending.
#[derive(Clone, Debug)]
pub(super) struct ContextSlots(Arc<Semaphore>);

impl Default for ContextSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(NODE_CONTEXTS_MAX)))
    }
}

struct Context {
    namespace: NamespaceId,
    encoder: Encoder<'static, Vec<u8>>,
    used_at: Instant,
    _slot: OwnedSemaphorePermit,
}

pub(super) struct Compressor {
    /// `None` if each part is compressed alone.
    slots: Option<ContextSlots>,
    contexts: [Option<Context>; STREAM_CONTEXTS_MAX],
    /// The namespaces that are not compressed.
    secret: BTreeSet<NamespaceId>,
}

impl Compressor {
    pub(super) fn new(slots: Option<ContextSlots>) -> Self {
        Self { slots, contexts: Default::default(), secret: BTreeSet::from([NamespaceId::ACCESS]) }
    }

    pub(super) fn require_encryption(&mut self, namespace: NamespaceId, is_required: bool) {
        if is_required {
            self.secret.insert(namespace);
        } else if namespace != NamespaceId::ACCESS {
            self.secret.remove(&namespace);
        }
    }

    /// A part with `data`. Parts must be sent in the order of these calls.
    pub(super) fn compress(
        &mut self,
        namespace: Option<NamespaceId>,
        data: &[u8],
    ) -> io::Result<pb::Part> {
        if namespace.is_some_and(|id| self.secret.contains(&id)) {
            return Ok(pb::Part { data: uncompressed_frame(data).into(), ..pb::Part::default() });
        }
        let (index, restarts) = match namespace.filter(|id| !id.is_system()) {
            Some(namespace) => self.context_for(namespace)?,
            None => (usize::MAX, false),
        };
        let Some(Some(context)) = self.contexts.get_mut(index) else {
            return Ok(pb::Part {
                data: zstd::bulk::compress(data, LEVEL)?.into(),
                ..pb::Part::default()
            });
        };
        context.used_at = Instant::now();
        context.encoder.write_all(data)?;
        context.encoder.flush()?;
        let data = std::mem::take(context.encoder.get_mut()).into();
        let context = u32::try_from(index + 1).map_err(io::Error::other)?;
        Ok(pb::Part { data, context, restarts, ..pb::Part::default() })
    }

    /// The place of a namespace's context, and whether the context is new. The place is empty if the node has no room.
    fn context_for(&mut self, namespace: NamespaceId) -> io::Result<(usize, bool)> {
        self.drop_idle();
        let is_own = |context: &Option<Context>| {
            context.as_ref().is_some_and(|it| it.namespace == namespace)
        };
        if let Some(index) = self.contexts.iter().position(is_own) {
            return Ok((index, false));
        }
        let used_at = |&index: &usize| self.contexts[index].as_ref().map(|context| context.used_at);
        let index = (0..STREAM_CONTEXTS_MAX).min_by_key(used_at).unwrap_or_default();
        self.contexts[index] = None;
        if let Some(slot) = self.slots.clone().and_then(|slots| slots.0.try_acquire_owned().ok()) {
            let mut encoder = Encoder::new(Vec::new(), LEVEL)?;
            encoder.window_log(WINDOW_LOG)?;
            encoder.set_parameter(CParameter::HashLog(HASH_LOG))?;
            encoder.set_parameter(CParameter::ChainLog(HASH_LOG))?;
            self.contexts[index] =
                Some(Context { namespace, encoder, used_at: Instant::now(), _slot: slot });
        }
        Ok((index, true))
    }

    pub(super) fn drop_idle(&mut self) {
        for context in &mut self.contexts {
            context.take_if(|context| context.used_at.elapsed() > SENDER_IDLE_MAX);
        }
    }
}

/// A zstd frame of raw blocks (RFC 8878, section 3.1.1), which the library cannot be told to write. Its length depends
/// only on that of `data`.
fn uncompressed_frame(data: &[u8]) -> Vec<u8> {
    /// The magic number, no optional fields, and a window of one block.
    const HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3];
    const BLOCK_BYTES_MAX: usize = 128 << 10;
    let mut frame = HEADER.to_vec();
    let mut rest = data;
    loop {
        let block;
        (block, rest) = rest.split_at(rest.len().min(BLOCK_BYTES_MAX));
        let header = block.len() << 3 | usize::from(rest.is_empty());
        frame.extend(&header.to_le_bytes()[..3]);
        frame.extend(block);
        if rest.is_empty() {
            return frame;
        }
    }
}

/// Restores the data of one stream's parts.
#[derive(Default)]
pub struct Decompressor {
    contexts: [Option<(Decoder<'static, Bounded>, Instant)>; STREAM_CONTEXTS_MAX],
}

impl Decompressor {
    /// The data of the next part.
    ///
    /// # Errors
    /// If the part is damaged or too large, or continues an unknown context.
    pub fn decompress(&mut self, part: &pb::Part) -> io::Result<Vec<u8>> {
        let Some(index) = (part.context as usize).checked_sub(1) else {
            let mut data = zstd::bulk::decompress(&part.data, PART_BYTES_MAX)?;
            data.shrink_to_fit();
            return Ok(data);
        };
        let unknown = || io::Error::other("it continues an unknown compression context");
        let context = self.contexts.get_mut(index).ok_or_else(unknown)?;
        if part.restarts {
            let mut decoder = Decoder::new(Bounded::default())?;
            decoder.window_log_max(WINDOW_LOG)?;
            *context = Some((decoder, Instant::now()));
        }
        let (decoder, used_at) = context.as_mut().ok_or_else(unknown)?;
        *used_at = Instant::now();
        decoder.write_all(&part.data)?;
        decoder.flush()?;
        Ok(std::mem::take(&mut decoder.get_mut().0))
    }

    pub(super) fn drop_idle(&mut self) {
        for context in &mut self.contexts {
            context.take_if(|(_, used_at)| used_at.elapsed() > RECEIVER_IDLE_MAX);
        }
    }
}

/// Takes the data of one part.
#[derive(Default)]
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.0.len() + data.len() > PART_BYTES_MAX {
            return Err(io::Error::other("it is too large"));
        }
        self.0.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
