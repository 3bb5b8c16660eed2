//! Which events about keys are told (`notify-keyspace-events`).

#![forbid(unsafe_code)]

/// A class of events, or where they are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventClass {
    /// Commands on any key.
    Generic,
    /// Strings.
    String,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Hashes.
    Hash,
    /// Sorted sets.
    SortedSet,
    /// Keys whose time has come.
    Expired,
    /// Keys removed for want of memory.
    Evicted,
    /// Streams, of which there are none.
    Stream,
    /// Bloom filters and Count-Min sketches, which are modules in Redis.
    Module,
    /// On the channel of the key.
    KeySpace,
    /// On the channel of the event.
    KeyEvent,
    /// Keys that there were none of before.
    New,
    /// Reads of keys that there are none of.
    KeyMiss,
}

/// Letters of the classes, in the order in which they are shown.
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

/// Some of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(u16);

impl EventClasses {
    /// The classes that the letter A stands for.
    const ALL: u16 = (1 << 10) - 1;
    /// Where they are told.
    const PLACES: u16 = 1 << EventClass::KeySpace as u16 | 1 << EventClass::KeyEvent as u16;

    /// Reads letters; none where one is unknown.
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

    /// Whether events of a class are told, or told there.
    pub fn has(self, class: EventClass) -> bool {
        self.0 >> class as u16 & 1 != 0
    }

    /// Whether anything is told anywhere.
    pub fn any(self) -> bool {
        self.0 & !Self::PLACES != 0 && self.0 & Self::PLACES != 0
    }

    /// As letters. Behind A, Valkey leaves `n` out, too.
    pub fn letters(self) -> String {
        let all = self.0 & Self::ALL == Self::ALL;
        let hidden = if all { Self::ALL | 1 << EventClass::New as u16 } else { 0 };
        let shown = LETTERS
            .iter()
            .filter(|(_, class)| self.has(*class) && 1 << *class as u16 & hidden == 0);
        let letters = shown.map(|(letter, _)| char::from(*letter));
        all.then_some('A').into_iter().chain(letters).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_stand_for_classes() {
        for (set, shown, any) in [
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
            assert_eq!((classes.letters().as_str(), classes.any()), (shown, any), "{set}");
        }
        assert_eq!(EventClasses::parse(b"Kq"), None);
    }
}
