//! The classes of keyspace notifications (`notify-keyspace-events`).

#![forbid(unsafe_code)]

/// A class of keyspace events, or a kind of channel on which they are published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventClass {
    /// Events of commands that apply to any type, such as DEL and EXPIRE.
    Generic,
    /// Events of string commands.
    String,
    /// Events of list commands.
    List,
    /// Events of set commands.
    Set,
    /// Events of hash commands.
    Hash,
    /// Events of sorted set commands.
    SortedSet,
    /// Events of keys that have expired.
    Expired,
    /// Events of keys that were evicted under `maxmemory`.
    Evicted,
    /// Events of stream commands.
    Stream,
    /// Events of Bloom filter and Count-Min sketch commands, which are module commands in Redis.
    Module,
    /// Publishes events on the channel `__keyspace@<db>__:<key>`.
    KeySpace,
    /// Publishes events on the channel `__keyevent@<db>__:<event>`.
    KeyEvent,
    /// Events of newly created keys.
    New,
    /// Events of reads that found no key.
    KeyMiss,
}

/// The `notify-keyspace-events` letter of each event class, in the order in which CONFIG GET shows
/// them.
const LETTERS: [(u8, EventClass); 14] = [
    (b'g', EventClass::Generic),
    (b'$', EventClass::String),
    (b'l', EventClass::List),
    (b's', EventClass::Set),
    (b'h', EventClass::Hash),
    (b'z', EventClass::SortedSet),
    (b'x', EventClass::Expired),
    (b'e', EventClass::Evicted),
    (b't', EventClass::Stream),
    (b'd', EventClass::Module),
    (b'n', EventClass::New),
    (b'K', EventClass::KeySpace),
    (b'E', EventClass::KeyEvent),
    (b'm', EventClass::KeyMiss),
];

/// A set of [`EventClass`]es.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(u16);

impl EventClasses {
    /// Bit mask of the event classes that the `notify-keyspace-events` flag `A` selects.
    const ALL: u16 = (1 << 10) - 1;
    /// The `notify-keyspace-events` flags `K` and `E`, which select the keyspace and keyevent
    /// channels.
    const PLACES: u16 = 1 << EventClass::KeySpace as u16 | 1 << EventClass::KeyEvent as u16;

    /// Parses a value of `notify-keyspace-events`. Returns `None` if a letter is unknown.
    pub fn parse(letters: &[u8]) -> Option<Self> {
        let mut classes = 0;
        for letter in letters {
            classes |= match LETTERS.iter().find(|(known, _)| known == letter) {
                Some((_, class)) => 1 << *class as u16,
                None if *letter == b'A' => Self::ALL,
                None => return None,
            };
        }
        Some(Self(classes))
    }

    /// Whether `class` is enabled.
    pub fn has(self, class: EventClass) -> bool {
        self.0 >> class as u16 & 1 != 0
    }

    /// Whether any keyspace notification can be published: at least one event class is enabled, and
    /// also `K` or `E`.
    pub fn any(self) -> bool {
        self.0 & !Self::PLACES != 0 && self.0 & Self::PLACES != 0
    }

    /// Formats the set as a value of `notify-keyspace-events`. Like Valkey, omits `n` after `A`.
    pub fn letters(self) -> String {
        let all = self.0 & Self::ALL == Self::ALL;
        let hidden = if all { Self::ALL | 1 << EventClass::New as u16 } else { 0 };
        let displayed = LETTERS
            .iter()
            .filter(|(_, class)| self.has(*class) && 1 << *class as u16 & hidden == 0);
        let letters = displayed.map(|(letter, _)| char::from(*letter));
        all.then_some('A').into_iter().chain(letters).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_select_event_classes() {
        for (set, displayed, any) in [
            ("", "", false),
            ("KEA", "AKE", true),
            ("xK$g", "g$xK", true),
            ("g$lshzxetdKE", "AKE", true),
            ("A", "A", false),
            ("KEAmn", "AKEm", true),
            ("Emnxg", "gxnEm", true),
            ("m", "m", false),
            ("KE", "KE", false),
        ] {
            let classes = EventClasses::parse(set.as_bytes()).unwrap();
            assert_eq!((classes.letters().as_str(), classes.any()), (displayed, any), "{set}");
        }
        assert_eq!(EventClasses::parse(b"Kq"), None);
    }
}
