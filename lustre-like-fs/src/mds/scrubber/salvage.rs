//! The part of a survey that deals with objects which their current copies cannot serve.

use super::Scrubber;
use crate::mds::leader::ListWalk;
use crate::mds::recovery::AbsentCopy;
use crate::model::{Error, ObjectId, SnapshotId, StoreNumber, SurveyCursor};
use crate::rpc::SurveyFindings;
use crate::rpc::admin::{SurveyDepth, SurveyRequest};

impl Scrubber {
    /// A repair gets back what any store in service has. The findings name the copies that only the operator can
    /// choose. True if the object should be checked again.
    pub(super) async fn salvage(
        &self,
        object: ObjectId,
        depth: SurveyDepth,
        findings: &mut SurveyFindings,
    ) -> Result<bool, Error> {
        let (ObjectId { ino, stripe }, mut has_news) = (object, false);
        if depth == SurveyDepth::Repair {
            let before = self.leader.load_copies(object).await?.map(|copies| copies.current);
            let recovered = async {
                let _turn = self.placements.lock_copies(object).await;
                has_news = self.recovery.find_strays(object).await?;
                self.recovery.recover(object, AbsentCopy::Skip).await
            };
            match recovered.await {
                Ok(false) => {}
                Ok(true) => {
                    let what =
                        format!("stripe {stripe}: a stale copy had all that was synced, and serves again");
                    self.leader.note(findings, ino, what, true).await?
                }
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(error) => {
                    let what = format!("stripe {stripe}: its stale copies were not examined: {error}");
                    self.leader.note(findings, ino, what, false).await?
                }
            }
            has_news |= self.leader.load_copies(object).await?.map(|copies| copies.current) != before;
        }
        if let Some(offer) = self.recovery.offer(object).await? {
            self.leader.note(findings, ino, format!("stripe {stripe}: {offer}"), false).await?;
        }
        Ok(has_news)
    }

    /// A step of `ssi fs use-copy`, for one file or for a page of those with a copy on the stores `among`.
    pub async fn use_copies(
        &self,
        request: SurveyRequest,
        among: &[StoreNumber],
    ) -> Result<SurveyFindings, Error> {
        let (mut walk, mut findings) =
            (ListWalk::with_any_copy_on(among, request.from.ino), SurveyFindings::default());
        let inos = match request.single {
            true => vec![SnapshotId::split(request.from.ino).map_or(request.from.ino, |(_, ino)| ino)],
            false => {
                self.leader.complete_index().await?;
                self.leader.next_listed(&mut walk).await?.unwrap_or_default()
            }
        };
        let (stores, last) = (self.stores.states()?, inos.iter().max().filter(|_| !request.single));
        findings.next = last.map(|last| SurveyCursor { ino: last + 1, ..SurveyCursor::default() });
        for inode in self.leader.load(&inos).await? {
            findings.inodes += 1;
            let objects = self.leader.copies_in(&inode)?;
            for copies in
                objects.iter().filter(|copies| request.single || self.is_in_trouble(copies, &stores))
            {
                let (what, is_done) = match self.recovery.choose(copies.object.into(), among).await {
                    Ok(None) => continue,
                    Ok(Some(store)) => (format!("the copy on node {store} serves now"), true),
                    Err(Error::Stopped) => return Err(Error::Stopped),
                    Err(error) => (format!("the copy was not taken: {error}; try again"), false),
                };
                let what = format!("stripe {}: {what}", copies.object.stripe);
                self.leader.note(&mut findings, inode.ino, what, is_done).await?;
            }
        }
        Ok(findings)
    }
}
