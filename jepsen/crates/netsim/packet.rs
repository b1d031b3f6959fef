//! Parses the headers of a packet, and builds resets.

use std::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
const SYN: u8 = 2;
const RST: u8 = 4;

/// Returns source and destination of an IPv4 packet; `None` for other packets.
pub(crate) fn addresses(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address = |offset: usize| {
        let bytes: [u8; 4] = packet.get(offset..offset + 4)?.try_into().ok()?;
        Some(Ipv4Addr::from(bytes))
    };
    if packet.first()? >> 4 != 4 {
        return None;
    }
    Some((address(12)?, address(16)?))
}

/// A TCP segment.
pub(crate) struct Segment<'a> {
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    pub(crate) seq: u32,
    pub(crate) ack: u32,
    pub(crate) is_syn: bool,
    pub(crate) is_reset: bool,
    pub(crate) payload: &'a [u8],
}

/// Returns the TCP segment in an IPv4 packet; `None` for other packets.
pub(crate) fn segment(packet: &[u8]) -> Option<Segment<'_>> {
    let (from, to) = addresses(packet).filter(|_| packet[9] == TCP)?;
    let tcp = packet.get(usize::from(packet[0] & 0xf) * 4..)?;
    let header: &[u8; 14] = tcp.first_chunk()?;
    Some(Segment {
        from: SocketAddrV4::new(from, u16::from_be_bytes([header[0], header[1]])),
        to: SocketAddrV4::new(to, u16::from_be_bytes([header[2], header[3]])),
        seq: u32::from_be_bytes([header[4], header[5], header[6], header[7]]),
        ack: u32::from_be_bytes([header[8], header[9], header[10], header[11]]),
        is_syn: header[13] & SYN != 0,
        is_reset: header[13] & RST != 0,
        payload: tcp.get(usize::from(header[12] >> 4) * 4..)?,
    })
}

/// Builds a packet that ends a connection, if its receiver expects the sequence number `seq`.
pub(crate) fn reset(from: SocketAddrV4, to: SocketAddrV4, seq: u32) -> Vec<u8> {
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let mut ip = [&[0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0], &addresses[..]].concat();
    let mut tcp = [&ports[..], &seq.to_be_bytes(), &[0; 4], &[0x50, RST], &[0; 6]].concat();
    let sums = [checksum(&ip), checksum(&[&addresses[..], &[0, TCP, 0, 20], &tcp].concat())];
    ip[10..12].copy_from_slice(&sums[0]);
    tcp[16..18].copy_from_slice(&sums[1]);
    [ip, tcp].concat()
}

/// The complement of the sum of all pairs of bytes, in ones' complement.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = bytes.as_chunks().0.iter().fold(0_u16, |sum, pair| {
        let (sum, carries) = sum.overflowing_add(u16::from_be_bytes(*pair));
        sum + u16::from(carries)
    });
    (!sum).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_ipv4_headers_have_addresses() {
        let mut packet = vec![0u8; 20];
        packet[0] = 0x45;
        packet[12..16].copy_from_slice(&[10, 77, 1, 1]);
        packet[16..20].copy_from_slice(&[10, 77, 2, 3]);

        let expected = (Ipv4Addr::new(10, 77, 1, 1), Ipv4Addr::new(10, 77, 2, 3));
        assert_eq!(addresses(&packet), Some(expected));
        assert_eq!(addresses(&packet[..19]), None);
        packet[0] = 0x60;
        assert_eq!(addresses(&packet), None);
        assert_eq!(addresses(&[]), None);
    }
}
