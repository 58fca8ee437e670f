//! Keeps the call of a killed process ahead of its successors' calls.
//!
//! A killed caller is released before its call has ended, so that a silent node cannot keep it alive. Neither the
//! fabric nor the server's threads keep calls in order, so later ones have to wait here.

use parking_lot::Mutex;
use tokio::sync::watch;

/// The end of a call, after which it can change nothing any more.
#[derive(Clone)]
pub struct CallEnd(watch::Sender<()>);

impl CallEnd {
    /// The call lasts until the second value is dropped.
    pub fn begin() -> (CallEnd, impl Send + Sync) {
        let (end, running) = watch::channel(());
        (CallEnd(end), running)
    }

    pub(crate) async fn wait(&self) {
        self.0.closed().await;
    }
}

/// The calls that have outlived their callers, each with the scope `S` in which it may still change something.
pub struct AbandonedCalls<S>(Mutex<Vec<(S, CallEnd)>>);

impl<S> Default for AbandonedCalls<S> {
    fn default() -> Self {
        AbandonedCalls(Mutex::default())
    }
}

impl<S: PartialEq> AbandonedCalls<S> {
    /// Adds a call. That must happen before its caller is released.
    pub fn add(&self, scope: S, end: CallEnd) {
        self.0.lock().push((scope, end));
    }

    pub(crate) fn has_any(&self, scope: &S) -> bool {
        self.0.lock().iter().any(|(own, end)| own == scope && !end.0.is_closed())
    }

    /// Waits for the calls in `scope` that were abandoned so far. Later ones do not count, so no wait is circular.
    pub fn ended(&self, scope: &S) -> impl Future<Output = ()> + Send + use<S> {
        let mut calls = self.0.lock();
        calls.retain(|(_, end)| !end.0.is_closed());
        let earlier =
            Vec::from_iter(calls.iter().filter(|(own, _)| own == scope).map(|(_, end)| end.clone()));
        async move {
            for end in earlier {
                end.wait().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn a_call_waits_only_for_those_of_its_scope_that_were_abandoned_before() {
        let calls = AbandonedCalls::default();
        let ((first, running), (second, _running)) = (CallEnd::begin(), CallEnd::begin());
        calls.add('a', first);
        let mut waiting = Box::pin(calls.ended(&'a'));
        calls.add('a', second);
        assert_eq!([waiting.as_mut().now_or_never(), calls.ended(&'b').now_or_never()], [None, Some(())]);
        drop(running);
        assert_eq!([waiting.now_or_never(), calls.ended(&'a').now_or_never()], [Some(()), None]);
    }
}
