//! Lockspace ids.
//!
//! Invariant: whether a lockspace guards shared storage is a bit of its id, so every node that knows the id agrees.

/// The id of a namespace of resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lockspace(pub u32);

impl Lockspace {
    /// Marks a guarded lockspace. Being in the id, it is also known to nodes that rebuild a dead master's resources.
    const GUARDS: u32 = 1 << 30;

    /// The guarded counterpart of this lockspace, for locks that protect shared storage. A DOWN node's locks in it, except NL,
    /// are regranted only once the node is FENCED or its lease has expired. The two lockspaces are distinct, so every node that
    /// writes to the storage must use the guarded one.
    #[must_use]
    pub const fn guarding(self) -> Lockspace {
        Lockspace(self.0 | Lockspace::GUARDS)
    }

    /// True if its locks guard shared storage.
    pub const fn guards(self) -> bool {
        self.0 & Lockspace::GUARDS != 0
    }
}
