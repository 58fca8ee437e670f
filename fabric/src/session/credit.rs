//! Credit-based flow control of requests. Each channel has a `SenderCredit` at the caller and a `ReceiverCredit` at the callee.
//!
//! Credit is a wrapping count of KiB since the session began; only differences matter. Invariant: the caller has spent at most
//! what it was allowed, and was allowed at most one window more than it has spent.

use crate::Message;
use crate::frame::{Header, WireError};

/// The largest credit window. With a larger one, the difference of two wrapping counts would not tell which is ahead.
const WINDOW_KIB_MAX: u32 = 1 << 30;

fn window(granted_kib: u32) -> u32 {
    granted_kib.clamp(1, WINDOW_KIB_MAX)
}

/// KiB by which `count` is ahead of `other`; negative if it is behind.
fn ahead(count: u32, other: u32) -> i32 {
    count.wrapping_sub(other).cast_signed()
}

fn weight(bytes: u64, window: u32) -> u32 {
    u32::try_from(1 + (bytes >> 10)).unwrap_or(u32::MAX).min(window)
}

/// The caller's credit account.
pub(super) struct SenderCredit {
    window: u32,
    spent: u32,
    allowed: u32,
}

impl SenderCredit {
    pub(super) fn new(granted_kib: u32) -> SenderCredit {
        let window = window(granted_kib);
        SenderCredit { window, spent: 0, allowed: window }
    }

    /// The remaining credit in KiB.
    pub(super) fn left(&self) -> u32 {
        self.allowed.wrapping_sub(self.spent)
    }

    /// The cost of sending this message, in KiB.
    #[inline]
    pub(super) fn price(&self, message: &Message) -> u32 {
        weight((message.head.len() + message.bulk.len()) as u64, self.window)
    }

    /// Spends credit; `price` must not exceed what is left.
    #[inline]
    pub(super) fn pay(&mut self, price: u32) {
        debug_assert!(price <= self.left(), "who pays has looked into the purse");
        self.spent = self.spent.wrapping_add(price);
    }

    /// Applies the callee's cumulative credit limit. Updates may arrive out of order.
    #[inline]
    pub(super) fn update(&mut self, credit: u32) -> Result<(), WireError> {
        if ahead(credit, self.allowed) <= 0 {
            return Ok(());
        }
        if ahead(credit, self.spent) > self.window.cast_signed() {
            return Err(WireError("credit for more than was sent"));
        }
        self.allowed = credit;
        Ok(())
    }
}

/// The callee's account of the credit used and returned.
pub(super) struct ReceiverCredit {
    window: u32,
    charged: u32,
    allowed: u32,
    /// A credit update must be sent: the current value of `allowed` has not gone out on a live link.
    due: bool,
}

impl ReceiverCredit {
    pub(super) fn new(granted_kib: u32) -> ReceiverCredit {
        let window = window(granted_kib);
        ReceiverCredit { window, charged: 0, allowed: window, due: false }
    }

    /// The cost of this request, in KiB.
    #[inline]
    pub(super) fn price(&self, request: &Header) -> u32 {
        weight(u64::from(request.head) + u64::from(request.bulk), self.window)
    }

    /// Charges a new request against the credit.
    #[inline]
    pub(super) fn charge(&mut self, price: u32) -> Result<(), WireError> {
        let charged = self.charged.wrapping_add(price);
        if ahead(charged, self.allowed) > 0 {
            return Err(WireError("a request beyond the credit"));
        }
        self.charged = charged;
        Ok(())
    }

    /// Returns the credit of a request that has been served.
    #[inline]
    pub(super) fn refund(&mut self, price: u32) {
        self.allowed = self.allowed.wrapping_add(price);
        self.due = true;
    }

    /// True if a credit update must be sent.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.due
    }

    /// The credit limit for an outgoing frame; marks it as sent.
    #[inline]
    pub(super) fn advertise(&mut self) -> u32 {
        self.due = false;
        self.allowed
    }

    /// Schedules another credit update, because the last may have been lost.
    pub(super) fn readvertise(&mut self) {
        self.due |= self.allowed != self.window;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Priority;
    use crate::frame::FrameKind;

    fn request(bytes: u32) -> Header {
        Header { bulk: bytes, ..Header::new(FrameKind::Request, Priority::Data) }
    }

    fn message(bytes: usize) -> Message {
        Message { bulk: vec![0; bytes].into(), ..Message::default() }
    }

    #[test]
    fn both_ends_weigh_alike_and_nothing_weighs_more_than_the_window() {
        let (sender_credit, receiver_credit) = (SenderCredit::new(10), ReceiverCredit::new(10));
        for (bytes, price) in [(0, 1), (1023, 1), (1024, 2), (9 << 10, 10), (10 << 10, 10), (4 << 20, 10)] {
            assert_eq!(sender_credit.price(&message(bytes)), price);
            assert_eq!(receiver_credit.price(&request(bytes as u32)), price);
        }
    }

    #[test]
    fn what_is_refunded_can_be_spent_again_beyond_the_end_of_all_numbers() {
        let (mut sender_credit, mut receiver_credit) =
            (SenderCredit::new(WINDOW_KIB_MAX), ReceiverCredit::new(u32::MAX));
        for _ in 0..20 {
            let price = sender_credit.left();
            sender_credit.pay(price);
            receiver_credit.charge(price).unwrap();
            assert_eq!(receiver_credit.charge(1), Err(WireError("a request beyond the credit")));
            receiver_credit.refund(price);
            sender_credit.update(receiver_credit.advertise()).unwrap();
        }
        assert_eq!(sender_credit.left(), WINDOW_KIB_MAX);
    }

    #[test]
    fn old_credit_is_ignored_and_too_much_is_refused() {
        let mut sender_credit = SenderCredit::new(8);
        sender_credit.pay(5);
        sender_credit.update(8 + 5).unwrap();
        sender_credit.update(8).unwrap();
        assert_eq!(sender_credit.left(), 8);
        assert!(sender_credit.update(8 + 6).is_err());
    }

    #[test]
    fn credit_is_told_once_and_again_only_if_there_was_any() {
        let mut receiver_credit = ReceiverCredit::new(8);
        receiver_credit.readvertise();
        assert!(!receiver_credit.is_due());
        receiver_credit.charge(3).unwrap();
        receiver_credit.refund(3);
        assert_eq!(
            (receiver_credit.is_due(), receiver_credit.advertise(), receiver_credit.is_due()),
            (true, 11, false)
        );
        receiver_credit.readvertise();
        assert!(receiver_credit.is_due());
    }
}
