//! Finds LZ4 blocks in a file without knowing its format, as someone with a stolen disk could.

/// What decompresses at any offset, concatenated.
pub(super) fn decompress_anywhere(file: &[u8]) -> Vec<u8> {
    let (mut all, mut block) = (Vec::new(), Vec::new());
    for start in 0..file.len() {
        let mut rest = &file[start..];
        block.clear();
        // Without a match, nothing is hidden.
        if append_sequence(&mut rest, &mut block).is_some() {
            while append_sequence(&mut rest, &mut block).is_some() {}
            all.extend_from_slice(&block);
        }
    }
    all
}

/// Appends literals and a match. The last sequence of a block has no match.
fn append_sequence(input: &mut &[u8], block: &mut Vec<u8>) -> Option<()> {
    let token = *input.split_off_first()?;
    let literals = length(input, token >> 4)?;
    block.extend_from_slice(input.split_off(..literals)?);
    let distance = u16::from_le_bytes([*input.split_off_first()?, *input.split_off_first()?]);
    let from = block.len().checked_sub(distance.into()).filter(|_| distance > 0)?;
    for index in from..from + 4 + length(input, token & 15)? {
        block.push(block[index]);
    }
    Some(())
}

fn length(input: &mut &[u8], nibble: u8) -> Option<usize> {
    let (mut sum, mut continues) = (usize::from(nibble), nibble == 15);
    while continues {
        let byte = *input.split_off_first()?;
        sum += usize::from(byte);
        continues = byte == u8::MAX;
    }
    Some(sum)
}
