//! Searches for the marker of the workload `residency`: in all files of the region that holds nothing,
//! and in everything that other regions have sent to it, after decompression.
//!
//! The same search must find the marker in the holders, or it proves nothing. Encrypted traffic cannot be
//! searched, nor that of the loopback proxy.

use crate::cluster::Cluster;
use crate::report::RunReport;
use memchr::memmem;
use prost::Message as _;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use tombolo_demo::search;
use tombolo_encryption::Keyring;
use tombolo_jepsen_check::{FindingKind, Verdict};
use tombolo_jepsen_netsim::CapturedStream;
use tombolo_proto::internal::v1::{PullResponse, pull_response};

/// Follows every key and value. It has no repetition, so that compression leaves it as it is.
pub(crate) const MARKER: &str = "#qZ7vXk2LwP9mR4tY";

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA_FRAME: u8 = 0;

/// The places with the marker, by region.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    files: BTreeMap<String, Vec<PathBuf>>,
    /// The senders of the streams; `None` if the traffic was not recorded.
    streams: Option<BTreeMap<String, Vec<String>>>,
}

/// Searches a cluster whose disks are mounted.
pub(crate) fn search(cluster: &Cluster) -> anyhow::Result<Sightings> {
    let mut found = Sightings::default();
    let captured = cluster.net.captured()?.filter(|_| cluster.layout.certificates.is_none());
    for node in &cluster.layout.nodes {
        let files = files_with(&node.directory, &[MARKER.to_owned()])?;
        found.files.entry(node.region.clone()).or_default().extend(files);
        let Some(captured) = &captured else { continue };
        let received = captured.iter().filter(|it| IpAddr::V4(*it.to.ip()) == node.link.ip());
        let senders = received.filter(|it| has_marker(it)).map(|it| it.from.to_string());
        let streams = found.streams.get_or_insert_default();
        streams.entry(node.region.clone()).or_default().extend(senders);
    }
    Ok(found)
}

impl Sightings {
    /// Worsens the verdict if the marker is where it must not be, or not where it must.
    pub(crate) fn judge(&self, report: &mut RunReport) {
        let holders = report.plan.holders();
        for (region, files) in &self.files {
            let senders = self.streams.as_ref().and_then(|streams| streams.get(region));
            let is_holder = holders.contains(region);
            let is_blind = files.is_empty() || (holders.len() > 1 && senders == Some(&Vec::new()));
            if is_holder && is_blind {
                report.worsen(Verdict::Unknown, format!("the search finds no marker in {region}"));
            }
            let in_files = files.iter().map(|file| format!("is in {}", file.display()));
            let in_streams = senders.into_iter().flatten().map(|it| format!("was sent by {it}"));
            for place in in_files.chain(in_streams).filter(|_| !is_holder) {
                report.check.add_finding(FindingKind::Leak, format!("{region}: a marker {place}"));
                report.verdict = Verdict::Invalid;
            }
        }
    }
}

/// Decrypts the files of the host's node and of its guests. Skips disk images, whose files are mounted
/// beside them.
pub(crate) fn files_with(host: &Path, texts: &[String]) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in
        search::files_below(host)?.into_iter().filter(|it| !it.with_extension("").ends_with("disk"))
    {
        let data_dir = path.ancestors().find(|dir| dir.join(Keyring::FILES[0]).exists());
        let keyring = data_dir.map(search::keyring_of).transpose()?.flatten();
        let contents = search::contents(&path, keyring.as_ref())?;
        if texts.iter().any(|text| memmem::find(&contents, text.as_bytes()).is_some()) {
            found.push(path);
        }
    }
    Ok(found)
}

fn contains_marker(bytes: &[u8]) -> bool {
    memmem::find(bytes, MARKER.as_bytes()).is_some()
}

/// Whether one direction of a connection with gRPC has the marker, plain or compressed with zstd.
fn has_marker(stream: &CapturedStream) -> bool {
    let mut rest = stream.bytes.strip_prefix(PREFACE).unwrap_or(&stream.bytes);
    let mut bodies: BTreeMap<[u8; 4], Vec<u8>> = BTreeMap::new();
    while let Some((&[a, b, c, kind, _flags, id @ ..], after)) = rest.split_first_chunk::<9>() {
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        let (payload, after) = after.split_at(length.min(after.len()));
        if kind == DATA_FRAME {
            bodies.entry(id).or_default().extend(payload);
        }
        rest = after;
    }
    contains_marker(&stream.bytes) || bodies.values().any(|body| has_marked_message(body))
}

fn has_marked_message(mut body: &[u8]) -> bool {
    // The zstd frames of the stream's parts, each with its context.
    let mut frames: Vec<(u32, Vec<u8>)> = Vec::new();
    while let Some((&[is_compressed, length @ ..], after)) = body.split_first_chunk::<5>() {
        let (message, after) =
            after.split_at((u32::from_be_bytes(length) as usize).min(after.len()));
        if contains_marker(message) || (is_compressed != 0 && has_marked_frame(message)) {
            return true;
        }
        // The responses of repairs have their parts in the same field.
        if let Ok(PullResponse { body: Some(pull_response::Body::Part(part)) }) =
            PullResponse::decode(message)
        {
            let continues = part.context != 0 && !part.restarts;
            match frames.iter_mut().rfind(|(context, _)| continues && *context == part.context) {
                Some((_, frame)) => frame.extend(part.data),
                None => frames.push((part.context, part.data.into())),
            }
        }
        body = after;
    }
    frames.iter().any(|(_, frame)| has_marked_frame(frame))
}

fn has_marked_frame(frame: &[u8]) -> bool {
    let mut plain = Vec::new();
    // The frame of a context has no end, and the end of a connection may cut any frame short.
    zstd::stream::copy_decode(frame, &mut plain).ok();
    contains_marker(&plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_found_in_a_compressed_message_that_spans_frames() {
        let stream = |text: &str| {
            let message = zstd::encode_all(text.repeat(9).as_bytes(), 3).unwrap();
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            let body = [&[1], &length[..], &message].concat();
            let frame = |part: &[u8]| {
                [&[0, 0, u8::try_from(part.len()).unwrap(), DATA_FRAME, 0, 0, 0, 0, 1], part]
                    .concat()
            };
            let bytes = PREFACE.iter().copied().chain(body.chunks(4).flat_map(frame)).collect();
            let address = "10.0.0.1:1".parse().unwrap();
            CapturedStream { from: address, to: address, bytes }
        };
        assert!(has_marker(&stream(MARKER)));
        assert!(!has_marker(&stream("another text")));
    }

    #[test]
    fn a_marker_is_found_in_parts_that_continue_a_frame() {
        use std::io::Write as _;
        let body = |texts: [&str; 2]| {
            let mut encoder = zstd::Encoder::new(Vec::new(), 3).unwrap();
            let mut body = Vec::new();
            for (index, text) in texts.into_iter().enumerate() {
                encoder.write_all(text.as_bytes()).unwrap();
                encoder.flush().unwrap();
                let data = std::mem::take(encoder.get_mut()).into();
                let part = tombolo_proto::internal::v1::Part {
                    data,
                    context: 1,
                    restarts: index == 0,
                    ..Default::default()
                };
                let message =
                    PullResponse { body: Some(pull_response::Body::Part(part)) }.encode_to_vec();
                let length = u32::try_from(message.len()).unwrap().to_be_bytes();
                body.extend([&[0], &length[..], &message].concat());
            }
            body
        };
        assert!(has_marked_message(&body(MARKER.split_at(8).into())));
        assert!(!has_marked_message(&body(["another", "text"])));
    }
}
