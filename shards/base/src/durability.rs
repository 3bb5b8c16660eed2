//! Durability modes of the cache.

/// What a crash may take back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Everything: nothing is stored.
    #[default]
    None,
    /// The changes of the last second.
    Everysec,
    /// Nothing that was acknowledged.
    Always,
}

impl Durability {
    /// The one of this name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::None, Self::Everysec, Self::Always].into_iter().find(|one| one.name() == name)
    }

    /// As flags and documents name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Everysec => "everysec",
            Self::Always => "always",
        }
    }
}
