//! Parses the headers of a packet.

use std::net::{Ipv4Addr, SocketAddrV4};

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
    pub(crate) is_syn: bool,
    pub(crate) payload: &'a [u8],
}

/// Returns the TCP segment in an IPv4 packet; `None` for other packets.
pub(crate) fn segment(packet: &[u8]) -> Option<Segment<'_>> {
    const TCP: u8 = 6;
    let (from, to) = addresses(packet).filter(|_| packet[9] == TCP)?;
    let tcp = packet.get(usize::from(packet[0] & 0xf) * 4..)?;
    let header: &[u8; 14] = tcp.first_chunk()?;
    Some(Segment {
        from: SocketAddrV4::new(from, u16::from_be_bytes([header[0], header[1]])),
        to: SocketAddrV4::new(to, u16::from_be_bytes([header[2], header[3]])),
        seq: u32::from_be_bytes([header[4], header[5], header[6], header[7]]),
        is_syn: header[13] & 2 != 0,
        payload: tcp.get(usize::from(header[12] >> 4) * 4..)?,
    })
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
