//! Pages of lists, which stay below the 4 MiB that gRPC libraries accept by default.

use bytes::Bytes;
use prost::Message;
use tombolo_core::token::TokenKey;
use tonic::Status;

use crate::{
    convert::{decode_page_size, decode_text_token, encode_text_token, hash_parts},
    reply_limit::REPLY_BYTES_MAX,
};

/// Most bytes that a field adds to its content: the tag and the length.
const FIELD_BYTES_MAX: usize = 6;

/// The room that is left for the rows of a page.
#[derive(Default)]
pub struct PageRoom {
    /// Bytes.
    pub used: usize,
}

impl PageRoom {
    /// Takes the room for the next row, and returns whether the row fits. The first one always does.
    pub fn take(&mut self, row: &impl Message) -> bool {
        let is_first = self.used == 0;
        self.used += row.encoded_len() + FIELD_BYTES_MAX;
        is_first || self.used <= REPLY_BYTES_MAX
    }
}

/// The requested part of a list that is returned whole unless the request has a page size or token.
pub struct Paging<'a> {
    key: &'a TokenKey,
    request_hash: u32,
    /// `None` for the whole list.
    size: Option<usize>,
    /// The position of the last row of the previous page.
    after: Option<Bytes>,
}

impl<'a> Paging<'a> {
    /// `list` is the name of the list and its filter. Tokens are valid only for the same ones.
    pub fn decode(
        key: &'a TokenKey,
        list: [&str; 2],
        page_size: i32,
        page_token: &str,
    ) -> Result<Self, Status> {
        let request_hash = hash_parts(list.map(str::as_bytes)).finalize();
        let after = decode_text_token(key, request_hash, page_token, |it| Some(it.clone()))?;
        let size = decode_page_size(page_size)?;
        Ok(Self {
            key,
            request_hash,
            size: (page_size > 0 || after.is_some()).then_some(size),
            after,
        })
    }

    pub const fn is_requested(&self) -> bool {
        self.size.is_some()
    }

    /// Returns the encoded rows of the page, and the token of the next one. Each row comes with its
    /// position; for pages, the positions must ascend.
    pub fn page<P: AsRef<[u8]>, T, R: Message>(
        &self,
        rows: impl Iterator<Item = (P, T)>,
        encode: impl Fn(T) -> R,
    ) -> (Vec<R>, String) {
        let Some(size) = self.size else {
            return (rows.map(|(_, row)| encode(row)).collect(), String::new());
        };
        let is_listed =
            |position: &P| self.after.as_deref().is_some_and(|it| position.as_ref() <= it);
        let (mut page, mut room, mut last) = (Vec::new(), PageRoom::default(), None::<P>);
        for (position, row) in rows.skip_while(|(position, _)| is_listed(position)) {
            let row = encode(row);
            let has_room = room.take(&row) && page.len() < size;
            if !has_room && let Some(last) = &last {
                return (page, encode_text_token(self.key, self.request_hash, last.as_ref()));
            }
            page.push(row);
            last = Some(position);
        }
        (page, String::new())
    }
}
