//! The server's side of [`crate::admin`].

use super::copies::StoreReplies;
use super::namespace::ObjectCopies;
use super::rebuild::plan::StoreStates;
use super::record::{self, Inode, NodeRecord};
use super::server::MetadataServer;
use super::store::Batch;
use crate::admin::{
    Call, FileProblem, MetadataRole, NodeStatus, Overview, Request, Response, Settings, SurveyCursor,
    SurveyDepth, SurveyFindings, SurveyRequest,
};
use crate::error::Error;
use crate::rpc::{InlineIo, ObjectCall};
use crate::store_number::StoreNumber;
use base::NodeId;
use prost::Message;
use rustix::io::Errno;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A step of a survey ends after this time, or once it has found [`STEP_PROBLEMS`] problems.
const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_PROBLEMS: usize = 256;
/// How long a change of the settings waits for a client that hangs. What that client places by the old settings is
/// moved or copied when its file is confirmed.
const CLIENTS_WAIT: Duration = Duration::from_secs(2);

impl MetadataServer {
    pub(super) async fn administer(&self, request: Request) -> Result<Response, Error> {
        match request.call.ok_or(Errno::NOSYS)? {
            Call::Overview(()) => return Ok(Response { overview: self.overview()?, ..Response::default() }),
            Call::Configure(changes) => self.configure(&changes)?,
            Call::Drain(node) => {
                let node = NodeId(node);
                if !self.namespace(|namespace| Ok(namespace.node(node).draining))? {
                    self.require_room_without(&self.namespace(|namespace| Ok(namespace.stores_of(node)))?)
                        .await?;
                }
                self.set_draining(node, true)?
            }
            Call::Undrain(node) => self.set_draining(NodeId(node), false)?,
            Call::Survey(survey) => {
                return Ok(Response { findings: self.survey(survey).await?, ..Response::default() });
            }
        }
        // Clients place objects themselves, by the settings of their last reply.
        let _ = tokio::time::timeout(
            base::limits::shrinkable(CLIENTS_WAIT, Duration::ZERO),
            self.flush_clients(),
        )
        .await;
        self.backlog.add_all();
        Ok(Response { overview: self.overview()?, ..Response::default() })
    }

    fn configure(&self, changes: &Settings) -> Result<(), Error> {
        self.namespace(|namespace| {
            let settings = namespace.index.settings.with(changes).ok_or(Errno::INVAL)?;
            namespace.commit(Batch::from([(record::SETTINGS.to_vec(), Some(settings.encode_to_vec()))]))
        })?;
        self.reconsider()
    }

    fn set_draining(&self, node: NodeId, draining: bool) -> Result<(), Error> {
        self.peers.view().node(node).ok_or(Errno::NOENT)?;
        self.namespace(|namespace| {
            namespace.put_node(node, NodeRecord { draining, ..namespace.node(node) })
        })?;
        self.reconsider()
    }

    fn reconsider(&self) -> Result<(), Error> {
        self.group.lock().is_complete = false;
        self.servers_changed.notify_one();
        self.backlog.add_all();
        self.apply_view()
    }

    pub(super) fn overview(&self) -> Result<Overview, Error> {
        let (group, view) = (self.group.lock().clone(), self.peers.view());
        let mut stale: HashMap<NodeId, u64> = HashMap::new();
        let (settings, inodes) = self.namespace(|namespace| {
            namespace.index.stale.iter().for_each(|(_, store)| *stale.entry(store.node()).or_default() += 1);
            let settings = namespace.index.settings.with(&Settings::default()).unwrap_or_default();
            Ok((settings, namespace.change(0, |change| change.counters())?.inodes))
        })?;
        let status = |node: NodeId| {
            let role = match group.roles.get(&node) {
                _ if node == self.peers.local() => MetadataRole::Leader,
                None => MetadataRole::None,
                Some(_) if !self.peers.is_alive(node) => MetadataRole::Unreachable,
                Some(role) => *role,
            };
            Ok(NodeStatus {
                node: node.0,
                metadata: role.into(),
                store: self.store_state(StoreNumber::first_of(node)).into(),
                draining: self.namespace(|namespace| Ok(namespace.node(node).draining))?,
                stale_copies: stale.get(&node).copied().unwrap_or(0),
            })
        };
        let nodes = view.nodes.iter().map(|row| status(row.node_id())).collect::<Result<Vec<_>, Error>>()?;
        let has_metadata_copies = group.is_complete
            && group.epoch == view.epoch
            && nodes.iter().all(|node| node.metadata() != MetadataRole::Unreachable);
        let settled_epoch = if group.is_settled { group.epoch } else { 0 };
        Ok(Overview { settings, nodes, inodes, has_metadata_copies, settled_epoch })
    }

    pub(super) async fn survey(&self, survey: SurveyRequest) -> Result<SurveyFindings, Error> {
        let (started, stores, mut findings, mut at) =
            (Instant::now(), self.stores()?, SurveyFindings::default(), survey.from);
        loop {
            let inodes = self.namespace(|namespace| match survey.single {
                true => namespace.inodes(&[survey.from.ino]),
                false => namespace.inodes_from(at.ino),
            })?;
            let others = self.copies_beside(StoreNumber(survey.node), &inodes, &stores).await?;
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
                    at = self.survey_file(inode, at, &survey, (&stores, &others), &mut findings).await?;
                }
            }
            if inodes.is_empty() || survey.single {
                return Ok(findings);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Asks the other stores whether they can really open their copies of what `store` has.
    async fn copies_beside(
        &self,
        store: StoreNumber,
        inodes: &[Inode],
        stores: &StoreStates,
    ) -> Result<StoreReplies, Error> {
        let mut asked = Vec::new();
        for copies in self.copies_on(store, inodes)? {
            let others = copies.current.into_iter().filter(|other| *other != store && stores.serves(*other));
            asked.extend(others.map(|other| (other, copies.object)));
        }
        self.ask_stores(asked, None, ObjectCall::Stat).await
    }

    /// Why a file is unavailable; `None` if every object has a copy in service.
    pub(super) fn why_unavailable(
        &self,
        inode: &Inode,
        stores: &StoreStates,
    ) -> Result<Option<String>, Error> {
        let lacks = |copies: &ObjectCopies| !copies.current.iter().any(|store| stores.serves(*store));
        Ok(self.namespace(|namespace| Ok(namespace.copies_in(inode).find(lacks)))?.map(|copies| {
            let stores: Vec<String> = copies.current.iter().map(|store| format!("node {store}")).collect();
            format!("no copy is in service; it needs {}", stores.join(" or "))
        }))
    }

    /// Surveys one file. Returns the cursor at which to continue.
    async fn survey_file(
        &self,
        inode: &Inode,
        at: SurveyCursor,
        survey: &SurveyRequest,
        (stores, others): (&StoreStates, &StoreReplies),
        findings: &mut SurveyFindings,
    ) -> Result<SurveyCursor, Error> {
        let (objects, wanted): (Vec<ObjectCopies>, _) = self.namespace(|namespace| {
            Ok((namespace.copies_in(inode).collect(), namespace.wanted_copies(inode)))
        })?;
        let serving =
            |copies: &ObjectCopies| copies.current.iter().filter(|store| stores.serves(**store)).count();
        if (at.stripe, at.offset) == (0, 0) {
            let store = StoreNumber(survey.node);
            let is_only = |copies: &ObjectCopies| {
                copies.current.contains(&store)
                    && !copies.current.iter().any(|other| others.has(copies.object.into(), *other))
            };
            findings.inodes += 1;
            findings.files += u64::from(inode.is_regular());
            findings.on_node += u64::from(objects.iter().any(|copies| copies.listed.contains(&store)));
            findings.only_on_node += u64::from(inode.nlink > 0 && objects.iter().any(is_only));
            if let Some(why) = self.why_unavailable(inode, stores)? {
                findings.unavailable += 1;
                self.note(findings, inode.ino, why, false);
            } else if objects.iter().any(|copies| serving(copies) < stores.possible(wanted)) {
                findings.degraded += 1;
            }
            if survey.depth() != SurveyDepth::Count && inode.inline().length > 0 {
                let read = InlineIo { ino: inode.ino, ..InlineIo::default() };
                let result =
                    self.namespace(|namespace| namespace.change(0, |change| change.read_inline(&read)));
                if let Err(Error::Record { what, .. }) = result {
                    self.note(findings, inode.ino, what, false);
                }
                findings.bytes += inode.inline().length;
            }
        }
        let remaining =
            objects.iter().filter(|copies| copies.object.stripe >= at.stripe && serving(copies) > 0);
        let next = remaining
            .min_by_key(|copies| copies.object.stripe)
            .filter(|_| survey.depth() != SurveyDepth::Count);
        let Some(ObjectCopies { object, .. }) = next else {
            return Ok(SurveyCursor { ino: at.ino + 1, ..SurveyCursor::default() });
        };
        let offset = if object.stripe == at.stripe { at.offset } else { 0 };
        let mut next = SurveyCursor { ino: at.ino, stripe: object.stripe + 1, offset: 0 };
        match self.scrub_step((*object).into(), offset, survey.depth() == SurveyDepth::Repair).await {
            Ok(Some(response)) => {
                findings.bytes += response.length;
                for damage in response.damage {
                    let what = format!(
                        "stripe {} on node {}: {}",
                        object.stripe,
                        StoreNumber(damage.store),
                        damage.what
                    );
                    self.note(findings, inode.ino, what, damage.repaired);
                }
                next = response.offset.map_or(next, |offset| SurveyCursor {
                    stripe: object.stripe,
                    offset,
                    ..next
                });
            }
            // The object has been removed or moved meanwhile.
            Ok(None) | Err(Error::Errno(crate::rpc::MISDIRECTED)) => {}
            Err(Error::Stopped) => return Err(Error::Stopped),
            Err(error) => self.note(
                findings,
                inode.ino,
                format!("stripe {} was not checked: {error}", object.stripe),
                false,
            ),
        }
        Ok(next)
    }

    /// Adds a problem to the findings, unless the file is gone.
    pub(super) fn note(&self, findings: &mut SurveyFindings, ino: u64, what: String, repaired: bool) {
        let path = self.namespace(|namespace| {
            let exists = namespace.inode(ino)?.is_some();
            Ok(exists.then(|| namespace.change(0, |change| change.path(ino)).unwrap_or_default().data))
        });
        findings.problems.extend(path.ok().flatten().map(|path| FileProblem { path, ino, what, repaired }));
    }
}
