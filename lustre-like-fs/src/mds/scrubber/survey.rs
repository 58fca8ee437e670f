//! Surveys: steps through all files, or those of some stores, that count or check their copies.

use super::Scrubber;
use crate::mds::leader::ListWalk;
use crate::mds::stores::{StoreReplies, StoreStates};
use crate::model::{Error, Inode, ObjectId, StoreNumber, SurveyCursor};
use crate::namespace::{ObjectCopies, read_all};
use crate::rpc::admin::{SurveyDepth, SurveyRequest};
use crate::rpc::{Damage, InlineIo, SurveyFindings};
use base::NodeId;
use std::time::Duration;
use tokio::time::Instant;

/// A step of a survey ends after this time, or once it has found [`STEP_PROBLEMS`] problems.
const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_PROBLEMS: usize = 256;

/// What the files of one page are judged by.
struct SurveyPage<'a> {
    depth: SurveyDepth,
    stores: &'a StoreStates,
    /// The stores that [`SurveyFindings::on_node`] is about.
    asked_about: &'a [StoreNumber],
    /// Whether the other stores can open their copies of what those have.
    others: StoreReplies,
}

impl Scrubber {
    /// A step through all files, or only through those with a copy on the stores `among`.
    pub async fn survey(
        &self,
        survey: SurveyRequest,
        among: Option<Vec<StoreNumber>>,
    ) -> Result<SurveyFindings, Error> {
        let (started, stores, mut findings, mut at) =
            (Instant::now(), self.stores.states()?, SurveyFindings::default(), survey.from);
        let mut walk = among.as_ref().map(|among| ListWalk::with_any_copy_on(among, at.ino));
        let asked_about = among.map_or_else(|| self.leader.stores_of(NodeId(survey.node)), Ok)?;
        let mut next = at.ino;
        loop {
            let inodes = match &mut walk {
                _ if survey.single => Some(self.leader.load(&[survey.from.ino]).await?),
                Some(walk) => self.leader.next_files(walk).await?,
                None => self.leader.next_inodes(&mut next).await?,
            };
            let Some(inodes) = inodes else { return Ok(findings) };
            let others = self.copies_beside(&asked_about, &inodes, &stores).await?;
            let page =
                SurveyPage { depth: survey.depth(), stores: &stores, asked_about: &asked_about, others };
            for inode in &inodes {
                if inode.ino != at.ino {
                    at = SurveyCursor { ino: inode.ino, ..SurveyCursor::default() };
                }
                while at.ino == inode.ino {
                    if at != survey.from
                        && (started.elapsed() >= STEP_TIME || findings.problems.len() >= STEP_PROBLEMS)
                    {
                        return Ok(SurveyFindings { next: Some(at), ..findings });
                    }
                    at = self.survey_file(inode, at, &page, &mut findings).await?;
                }
            }
            if survey.single {
                return Ok(findings);
            }
        }
    }

    /// Asks the other stores whether they can really open their copies of what those `asked_about` have.
    async fn copies_beside(
        &self,
        asked_about: &[StoreNumber],
        inodes: &[Inode],
        stores: &StoreStates,
    ) -> Result<StoreReplies, Error> {
        let copies =
            self.leader.read(|namespace| read_all(inodes.iter().map(|inode| namespace.copies_in(inode))));
        let mut asked = Vec::new();
        let is_wanted =
            |copies: &&ObjectCopies| copies.current.iter().any(|store| asked_about.contains(store));
        for copies in copies.await?.iter().flatten().filter(is_wanted) {
            let others =
                copies.current.iter().filter(|other| !asked_about.contains(other) && stores.serves(**other));
            asked.extend(others.map(|other| (*other, copies.object)));
        }
        self.stores.stat(asked).await
    }

    /// Why a file is unavailable; `None` if every object has a copy in service.
    pub fn why_unavailable(&self, inode: &Inode, stores: &StoreStates) -> Result<Option<String>, Error> {
        let lacks = |copies: &ObjectCopies| stores.serving(copies) == 0;
        Ok(self.leader.copies_in(inode)?.into_iter().find(lacks).map(|copies| {
            let stores: Vec<String> = copies.current.iter().map(|store| format!("node {store}")).collect();
            format!("no copy is in service; it needs {}", stores.join(" or "))
        }))
    }

    pub(super) fn is_in_trouble(&self, copies: &ObjectCopies, stores: &StoreStates) -> bool {
        stores.serving(copies) == 0
            || self
                .leader
                .namespace(|namespace| Ok(namespace.has_damage(copies.object.into())))
                .unwrap_or(true)
    }

    /// The copies, listed or not, that may have what those in service lack: all of them while the current ones are
    /// damaged or away, and those that the operator's choice has not seen.
    async fn kept_copies(
        &self,
        copies: &ObjectCopies,
        stores: &StoreStates,
    ) -> Result<Vec<StoreNumber>, Error> {
        let (object, is_in_trouble) = (ObjectId::from(copies.object), self.is_in_trouble(copies, stores));
        let kept = self.leader.read(|namespace| {
            let mut kept = if is_in_trouble { copies.current.clone() } else { Vec::new() };
            for ((marked, store), is_emptied) in namespace.marks_of(object.ino)? {
                if marked == object && !is_emptied {
                    let is_unseen =
                        namespace.history(object)?.note(store).fork.is_some_and(|fork| fork.is_chosen);
                    kept.extend((is_in_trouble || is_unseen).then_some(store));
                }
            }
            Ok(kept)
        });
        kept.await
    }

    /// Surveys one file. Returns the cursor at which to continue.
    async fn survey_file(
        &self,
        inode: &Inode,
        at: SurveyCursor,
        SurveyPage { depth, stores, asked_about, others }: &SurveyPage<'_>,
        findings: &mut SurveyFindings,
    ) -> Result<SurveyCursor, Error> {
        let mut inode = std::borrow::Cow::Borrowed(inode);
        if (at.stripe, at.offset) == (0, 0) && *depth != SurveyDepth::Count {
            for copies in self.leader.copies_in(&inode)?.iter().filter(|copies| stores.serving(copies) == 0) {
                if self.salvage(copies.object.into(), *depth, findings).await? {
                    inode = self.leader.load(&[at.ino]).await?.pop().map_or(inode, std::borrow::Cow::Owned);
                }
            }
        }
        let inode = &*inode;
        let (objects, wanted) = self
            .leader
            .namespace(|namespace| Ok((namespace.copies_in(inode)?, namespace.wanted_copies(inode))))?;
        let serving = |copies: &ObjectCopies| stores.serving(copies);
        if (at.stripe, at.offset) == (0, 0) {
            let is_among = |stores: &[StoreNumber]| stores.iter().any(|store| asked_about.contains(store));
            let mut kept = Vec::new();
            for copies in objects.iter().filter(|_| !asked_about.is_empty()) {
                kept.extend(self.kept_copies(copies, stores).await?);
            }
            let is_only = |copies: &ObjectCopies| {
                let has_other = copies.current.iter().any(|other| others.has(copies.object.into(), *other));
                is_among(&copies.current) && !has_other
            };
            findings.inodes += 1;
            findings.files += u64::from(inode.is_regular());
            findings.on_node +=
                u64::from(is_among(&kept) || objects.iter().any(|copies| is_among(&copies.listed)));
            findings.only_on_node +=
                u64::from(inode.is_wanted() && (objects.iter().any(is_only) || is_among(&kept)));
            if let Some(why) = self.why_unavailable(inode, stores)? {
                findings.unavailable += 1;
                self.leader.note(findings, inode.ino, why, false).await?;
            } else {
                findings.degraded +=
                    u64::from(objects.iter().any(|copies| serving(copies) < stores.possible(wanted)));
                if *depth == SurveyDepth::Count && is_among(&kept) {
                    self.leader
                        .note(
                            findings,
                            inode.ino,
                            "its other copies may lack something, so this one is kept".into(),
                            false,
                        )
                        .await?;
                }
            }
            let since_dump = self.leader.namespace(|namespace| {
                let damage =
                    objects.iter().filter_map(|copies| namespace.index.damaged.get(&copies.object.into()));
                Ok(damage.filter(|damage| damage.lost_before != 0).map(|damage| damage.what.clone()).next())
            })?;
            if let Some(what) = since_dump.filter(|_| *depth != SurveyDepth::Count) {
                self.leader.note(findings, inode.ino, what, false).await?;
            }
            if *depth != SurveyDepth::Count && inode.inline().length > 0 {
                let read = InlineIo { ino: inode.ino, ..InlineIo::default() };
                let result =
                    self.leader.read(|namespace| namespace.change(0, |change| change.read_inline(&read)));
                if let Err(Error::Record { what, .. }) = result.await {
                    self.leader.note(findings, inode.ino, what, false).await?;
                }
                findings.bytes += inode.inline().length;
            }
        }
        let remaining =
            objects.iter().filter(|copies| copies.object.stripe >= at.stripe && serving(copies) > 0);
        let next =
            remaining.min_by_key(|copies| copies.object.stripe).filter(|_| *depth != SurveyDepth::Count);
        let Some(ObjectCopies { object, .. }) = next else {
            return Ok(SurveyCursor { ino: at.ino + 1, ..SurveyCursor::default() });
        };
        let offset = if object.stripe == at.stripe { at.offset } else { 0 };
        let (id, repairs, known) =
            (ObjectId::from(*object), *depth == SurveyDepth::Repair, findings.problems.len());
        let (mut read, mut rest) = self.check_step(id, offset, repairs, findings).await?.unwrap_or_default();
        let found = known..findings.problems.len();
        let is_damaged = findings.problems[found.clone()].iter().any(|problem| !problem.repaired)
            || (rest.is_none() && self.leader.namespace(|namespace| Ok(namespace.has_damage(id)))?);
        if is_damaged && self.salvage(id, *depth, findings).await? {
            findings.problems.drain(found);
            (read, rest) = self.check_step(id, offset, repairs, findings).await?.unwrap_or_default();
        }
        findings.bytes += read;
        let stripe = object.stripe + u32::from(rest.is_none());
        Ok(SurveyCursor { ino: at.ino, stripe, offset: rest.unwrap_or(0) })
    }

    /// A step of a scrub, whose problems go to `findings`. If it was made, returns its length and the next offset.
    pub(super) async fn check_step(
        &self,
        object: ObjectId,
        offset: u64,
        repairs: bool,
        findings: &mut SurveyFindings,
    ) -> Result<Option<(u64, Option<u64>)>, Error> {
        let ObjectId { ino, stripe } = object;
        match self.scrub_step(object, offset, repairs).await {
            Ok(Some((_, response))) => {
                for Damage { store, what, repaired, .. } in response.damage {
                    let what = format!("stripe {stripe} on node {}: {what}", StoreNumber(store));
                    self.leader.note(findings, ino, what, repaired).await?;
                }
                Ok(Some((response.length, response.offset)))
            }
            // The object has been removed or moved meanwhile.
            Ok(None) | Err(Error::Errno(crate::rpc::MISDIRECTED)) => Ok(None),
            Err(Error::Stopped) => Err(Error::Stopped),
            Err(error) => {
                let what = format!("stripe {stripe} was not checked: {error}");
                self.leader.note(findings, ino, what, false).await.map(|()| None)
            }
        }
    }
}
