//! The exchanges of one shard by their ids.
//!
//! Owns positions and generations. An exchange that is over stays in its place with its memory,
//! where the next one begins; the generation tells them apart.

#![forbid(unsafe_code)]

use super::buffers::Buffers;
use super::exchange::{Exchange, Origin};
use crate::driver::{ConnKey, make_room};

/// Names one exchange of a shard, and after its end none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExchangeId {
    index: u32,
    generation: u32,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    entries: Vec<Entry>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Entry {
    /// Of the exchange at hand, or of the next one.
    generation: u32,
    exchange: Exchange,
}

impl Exchanges {
    /// One begins.
    pub(crate) fn open(&mut self, origin: Origin) -> ExchangeId {
        let Some(index) = self.free.pop() else {
            let index = self.entries.len();
            make_room(&mut self.entries, index + 1);
            self.entries.push(Entry { generation: 0, exchange: Exchange::new(origin) });
            return ExchangeId { index: index as u32, generation: 0 };
        };
        let entry = &mut self.entries[index as usize];
        entry.exchange.origin = origin;
        ExchangeId { index, generation: entry.generation }
    }

    /// The exchange of a connection, if it has one.
    #[inline]
    pub(crate) fn get(&mut self, id: Option<ExchangeId>) -> Option<&mut Exchange> {
        let id = id?;
        let entry = self.entries.get_mut(id.index as usize)?;
        (entry.generation == id.generation).then_some(&mut entry.exchange)
    }

    /// The same, to be read.
    #[inline]
    pub(crate) fn peek(&self, id: Option<ExchangeId>) -> Option<&Exchange> {
        let id = id?;
        let entry = self.entries.get(id.index as usize)?;
        (entry.generation == id.generation).then_some(&entry.exchange)
    }

    /// The connection of the client that has asked, if one has.
    #[inline]
    pub(crate) fn client(&self, id: Option<ExchangeId>) -> Option<ConnKey> {
        match self.peek(id)?.origin {
            Origin::Client(conn, _) => Some(conn),
            Origin::Check => None,
        }
    }

    /// Whether it is a health check.
    #[inline]
    pub(crate) fn is_check(&self, id: Option<ExchangeId>) -> bool {
        self.peek(id).is_some_and(|exchange| exchange.origin == Origin::Check)
    }

    /// One is over.
    pub(crate) fn close(&mut self, id: ExchangeId, buffers: &mut Buffers) {
        let Some(exchange) = self.get(Some(id)) else { return };
        exchange.clear(buffers);
        let entry = &mut self.entries[id.index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(id.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::exchange::StreamId;

    fn origin(index: u32) -> Origin {
        Origin::Client(ConnKey { index, generation: 0 }, StreamId::HTTP1)
    }

    #[test]
    fn an_id_names_nothing_once_its_exchange_is_over() {
        let (mut exchanges, mut buffers) = (Exchanges::default(), Buffers::default());
        let (first, second) = (exchanges.open(origin(1)), exchanges.open(origin(2)));
        if let Some(exchange) = exchanges.get(Some(first)) {
            exchange.status = 200;
        }
        exchanges.close(first, &mut buffers);
        exchanges.close(first, &mut buffers);
        assert!(exchanges.peek(Some(first)).is_none());
        let third = exchanges.open(origin(3));
        assert_eq!((third.index, first.index), (0, 0), "its place serves again");
        assert!(exchanges.peek(Some(first)).is_none(), "for another one");
        assert_eq!(exchanges.peek(Some(third)).map(|e| e.status), Some(0));
        assert_eq!(exchanges.client(Some(third)), Some(ConnKey { index: 3, generation: 0 }));
        assert_eq!(exchanges.client(Some(second)), Some(ConnKey { index: 2, generation: 0 }));
        assert_eq!(exchanges.open(origin(4)).index, 2, "no place is given away twice");
    }
}
