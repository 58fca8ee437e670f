//! Has stores remove the copies for which there is a [`Permit`].
//!
//! An order alone removes nothing. The store locks its copy, and then asks the present leader whether it has a permit
//! for it. So an order that comes late, twice or from a deposed leader cannot meet a later life of the copy.

use super::leader::Leader;
use super::stores::{Stores, by_store};
use crate::model::retention::Permit;
use crate::model::{Error, ObjectId, ObjectState, StoreNumber};
use crate::rpc::{ObjectCall, ObjectList};
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

pub struct Removals {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    /// The permits of the orders that are under way.
    permits: Mutex<HashMap<(ObjectId, StoreNumber), Permit>>,
}

/// Withdraws the permits when it is dropped.
struct Posted<'a>(&'a Removals, &'a [Permit]);

impl Drop for Posted<'_> {
    fn drop(&mut self) {
        let mut permits = self.0.permits.lock();
        self.1.iter().for_each(|permit| _ = permits.remove(&(permit.object(), permit.store())));
    }
}

impl Removals {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>) -> Removals {
        Removals { leader, stores, permits: Mutex::default() }
    }

    /// Sends each store one `Destroy` or `SetAside`. Returns the copies that are left.
    pub async fn remove(
        &self,
        permits: &[Permit],
        call: fn(ObjectList) -> ObjectCall,
    ) -> Result<BTreeSet<(ObjectId, StoreNumber)>, Error> {
        // Otherwise a failover could bring back a name, or a listed copy, without its data.
        self.leader.sync().await?;
        let _posted = Posted(self, permits);
        self.permits.lock().extend(permits.iter().map(|permit| ((permit.object(), permit.store()), *permit)));
        let order = async |(store, mut objects): (StoreNumber, Vec<ObjectId>)| {
            let list = ObjectList::of(objects.iter().copied().map(Into::into));
            match self.leader.peers.store(store, call(list)).await {
                Ok(response) => {
                    let mut stats = response.stats.iter();
                    objects.retain(|_| stats.next().is_some_and(|stat| stat.state() == ObjectState::Lost));
                }
                Err(error) => tracing::debug!(%store, %error, "cannot remove copies"),
            }
            Vec::from_iter(objects.into_iter().map(|object| (object, store)))
        };
        let lists = by_store(permits.iter().map(|permit| (permit.store(), permit.object())));
        Ok(join_all(lists.into_iter().map(order)).await.into_iter().flatten().collect())
    }

    /// Answers a store that has locked its copies of these objects.
    pub async fn permitted(&self, store: StoreNumber, list: &ObjectList) -> Result<Vec<bool>, Error> {
        self.leader.confirm().await?;
        let permits = {
            let permits = self.permits.lock();
            Vec::from_iter(list.objects.iter().map(|object| permits.get(&((*object).into(), store)).copied()))
        };
        let states = self.stores.latest();
        self.leader.namespace(|namespace| {
            let holds =
                |permit: Permit| permit.still_holds(&states.runs, namespace.has_damage(permit.object()));
            Ok(permits.iter().map(|permit| permit.is_some_and(holds)).collect())
        })
    }
}
