//! Durability modes of the cache.

/// Durability mode of the cache, which determines the changes that a crash may lose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// A crash loses all keys: nothing is stored.
    #[default]
    None,
    /// A crash loses the changes of the last second.
    Everysec,
    /// A crash loses no acknowledged write.
    Always,
}

impl Durability {
    /// Parses a mode's name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::None, Self::Everysec, Self::Always].into_iter().find(|one| one.name() == name)
    }

    /// The mode's name in flags and documents.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Everysec => "everysec",
            Self::Always => "always",
        }
    }
}
