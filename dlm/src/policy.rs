//! Lock policies: the part of a resource that a lock covers, and when two locks overlap.
//!
//! ```text
//!  PLAIN   the whole resource                     IBITS   |1|0|1|1|  each bit is one aspect of the resource
//!  EXTENT  [first, last], required and desired    0 ----[=====required=====]------------> 2^64 - 1
//!                                                   [---------- desired ----------]
//! ```
//!
//! Invariant: a scope that passed [`Scope::is_sound`] is not empty. All locks of a resource have the same policy.

/// The kind of scope that a resource's locks have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScopeKind {
    /// Each lock covers the whole resource, as in VMS.
    Plain,
    /// Each lock covers a set of bits, like Lustre's inodebits locks.
    Bits,
    /// Each lock covers a range.
    Extent,
}

/// An inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Span {
    /// The start of the range.
    pub first: u64,
    /// The inclusive end of the range.
    pub last: u64,
}

impl Span {
    /// The whole `u64` range.
    pub const ALL: Span = Span { first: 0, last: u64::MAX };

    /// True if the ranges overlap.
    pub const fn meets(self, other: Span) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The smallest range that contains both.
    pub fn hull(self, other: Span) -> Span {
        Span { first: self.first.min(other.first), last: self.last.max(other.last) }
    }

    /// True if this range contains `other`.
    pub const fn holds(self, other: Span) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

/// The part of a resource that a lock covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scope {
    /// The whole resource.
    Plain,
    /// A set of bits.
    Bits(u64),
    /// A range.
    Extent {
        /// The required range in a request, and the granted one in a grant.
        span: Span,
        /// The range to grow towards, which contains `span`. Equal to `span` in a grant.
        desired: Span,
    },
}

impl Scope {
    /// An extent that does not grow.
    pub const fn extent(first: u64, last: u64) -> Scope {
        let span = Span { first, last };
        Scope::Extent { span, desired: span }
    }

    /// The policy that this scope belongs to.
    pub const fn policy(self) -> ScopeKind {
        match self {
            Scope::Plain => ScopeKind::Plain,
            Scope::Bits(_) => ScopeKind::Bits,
            Scope::Extent { .. } => ScopeKind::Extent,
        }
    }

    /// True if the scope is not empty and its desired range contains the required one.
    pub const fn is_sound(self) -> bool {
        match self {
            Scope::Plain => true,
            Scope::Bits(bits) => bits != 0,
            Scope::Extent { span, desired } => span.first <= span.last && desired.holds(span),
        }
    }

    /// True if the scopes overlap. Both must have the same policy.
    pub const fn meets(self, other: Scope) -> bool {
        match (self, other) {
            (Scope::Bits(one), Scope::Bits(other)) => one & other != 0,
            (Scope::Extent { span: one, .. }, Scope::Extent { span: other, .. }) => one.meets(other),
            _ => true,
        }
    }

    /// True if this scope contains `other`.
    pub const fn holds(self, other: Scope) -> bool {
        match (self, other) {
            (Scope::Plain, Scope::Plain) => true,
            (Scope::Bits(one), Scope::Bits(other)) => one & other == other,
            (Scope::Extent { span: one, .. }, Scope::Extent { span: other, .. }) => one.holds(other),
            _ => false,
        }
    }

    /// The extent's range, or the whole range for other policies.
    pub const fn span(self) -> Span {
        match self {
            Scope::Extent { span, .. } => span,
            _ => Span::ALL,
        }
    }
}
