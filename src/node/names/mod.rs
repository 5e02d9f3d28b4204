//! Names from a user's side: a handle, and guards of what is registered.

pub(super) mod groups;
pub(super) mod locks;
pub(super) mod mail;
pub(super) mod processes;
pub(super) mod registrations;

use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Serialize;

use self::registrations::Wish;
use crate::codec;
use crate::node::Node;
use crate::node::api::error::NodeClosed;
use crate::node::control::command::Command;
use crate::post::Office;
use crate::registry::{Directory, NameWatch, Registered};
use crate::rules::ids::{InvalidName, Name, NodeId, SessionId};
use crate::rules::lease::Fence;
use crate::rules::limits::Copied;
use crate::rules::names::{self, Consent, MEMBER, Meta, Refusal, Resolver, Scope};
use crate::task::yielding::yielding;

/// Names that are asked for in one go: the control loop has other things to do in between.
const AT_ONCE: usize = 4096;

/// The names that nodes hold: who can be found under which. For work that has to go on when its node stops,
/// start a task instead.
///
/// Reads are answered from memory, never wait, and see at once what this node has registered; what others
/// register is seen when it has arrived: within a millisecond on a quiet network, or some where one change follows
/// another. Cheap to clone.
///
/// ```no_run
/// # async fn example(node: handover::Node) -> handover::Result<()> {
/// let names = node.names();
/// names.ready().await?; // it knows what the others hold
/// let held = names.lock("leader/eu").await?; // once whoever had it has let go; until `held` is dropped
/// held.update(&"10.0.0.7:80").await?;
/// let leader = names.lookup("leader/eu"); // on every node, answered from memory
/// let echo = |line: String| async move { format!("{line}!") };
/// let _process = names.process("user/ann", &(), echo).await?;
/// let answer: String = names.call("user/ann", "hello".to_owned()).await?; // from any node
/// let _in_room = names.join_process("room/1", &(), async |line: String| println!("{line}")).await?;
/// names.publish("room/1", answer).await; // to all that have joined it so, on any node
/// # drop((held, leader));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Names {
    node: Node,
    scope: Scope,
    directory: Arc<Directory>,
    office: Arc<Office>,
}

impl Names {
    /// Those of all nodes.
    pub(super) fn common(node: &Node) -> Self {
        let (node, board) = (node.clone(), &node.0.board);
        let (directory, office) = (board.names.clone(), board.office.clone());
        Self { node, scope: Scope::All, directory, office }
    }

    /// A registry of its own for those nodes that join it: they alone know its names, keep them and are asked about
    /// them, and the same name can be held in others. This node is in it from then on. Scopes are not nested: it is the same
    /// one from whichever it is asked for.
    ///
    /// # Errors
    /// It cannot be a name, or the node was closed.
    pub async fn scope(&self, name: impl AsRef<str>) -> Result<Self, RegisterNameError> {
        let scope = Scope::Joined(Name::new(name)?);
        let join = |reply| Command::Names(scope.clone(), Wish::Join { reply });
        let (directory, office) = self.node.request(join).await?;
        Ok(Self { node: self.node.clone(), scope, directory, office })
    }

    /// Leaves a scope: this node releases what it holds there, knows its names no longer and is not asked about them. All
    /// handles of it end. The registry of all nodes is left with [`Node::leave`].
    ///
    /// # Errors
    /// The node was closed.
    pub async fn quit(self) -> Result<(), NodeClosed> {
        let of = self.directory.clone();
        self.node.request(|reply| self.wish(Wish::Quit { of, reply })).await
    }

    /// The nodes that take part, this one among them, in order. Who has just joined a scope takes all others for
    /// members until they have said that they are none.
    ///
    /// # Errors
    /// The node was closed.
    pub async fn nodes(&self) -> Result<Vec<NodeId>, NodeClosed> {
        self.node.request(|reply| self.wish(Wish::Nodes { reply })).await
    }

    fn wish(&self, wish: Wish) -> Command {
        Command::Names(self.scope.clone(), wish)
    }

    pub(super) const fn office(&self) -> &Arc<Office> {
        &self.office
    }

    pub(super) const fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Numbers those that join groups here.
    pub(super) fn next_member(&self) -> u64 {
        self.node.0.board.members.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn me(&self) -> &SessionId {
        self.node.session()
    }

    /// Holds a name as long as the guard lives, and says `meta` of it (1 KiB at most when encoded). All nodes that
    /// are there are asked first, which takes a round trip, or some gossip intervals if one does not answer.
    ///
    /// # Errors
    /// See [`RegisterNameError`]; nothing is held then. The same if the future is dropped.
    pub async fn register<M: Serialize>(
        &self,
        name: impl AsRef<str>,
        meta: &M,
    ) -> Result<Registration, RegisterNameError> {
        self.register_as(name, meta, Consent::Arbitrated).await
    }

    /// As [`Names::register`]; with [`Consent::Local`] nobody is asked. If another node holds the name as well, both
    /// know of it once they hear each other, and the one that was later, by their wall clocks, loses it.
    ///
    /// # Errors
    /// As for [`Names::register`].
    pub async fn register_as<M: Serialize>(
        &self,
        name: impl AsRef<str>,
        meta: &M,
        consent: Consent,
    ) -> Result<Registration, RegisterNameError> {
        self.hold(free(name.as_ref())?, meta, consent).await
    }

    /// Whatever the name says.
    pub(super) async fn hold(
        &self,
        name: Name,
        meta: &impl Serialize,
        consent: Consent,
    ) -> Result<Registration, RegisterNameError> {
        let (mut held, mut refused) = self.hold_all(vec![(name, encode(meta)?)], consent).await?;
        match (held.pop(), refused.pop()) {
            (Some(registration), _) => Ok(registration),
            (None, Some(refused)) => Err(refused),
            (None, None) => Err(NodeClosed.into()),
        }
    }

    /// Registers many names at once, which is much faster than one after another: the guards of those that are held,
    /// and why the others are not. Of a name that is given twice the first counts, and the second is refused.
    ///
    /// # Errors
    /// A name or its metadata is refused before anything is asked for; this node is not ready, or closed. What was
    /// held by then is released.
    pub async fn register_all<N: AsRef<str>, M: Serialize>(
        &self,
        names: impl IntoIterator<Item = (N, M)>,
        consent: Consent,
    ) -> Result<(Vec<Registration>, Vec<RegisterNameError>), RegisterNameError> {
        let (mut wanted, mut refusals) = (Vec::new(), Vec::new());
        let mut seen = HashSet::with_hasher(foldhash::quality::RandomState::default());
        for (name, meta) in names {
            let name = free(name.as_ref())?;
            let meta = encode(&meta)?;
            if seen.insert(name.clone()) {
                wanted.push((name, meta));
            } else {
                let by = self.node.session().node.clone();
                refusals.push(RegisterNameError::Taken { name, by });
            }
        }
        let (held, refused) = self.hold_all(wanted, consent).await?;
        refusals.extend(refused);
        Ok((held, refusals))
    }

    async fn hold_all(
        &self,
        wanted: Vec<(Name, Meta)>,
        consent: Consent,
    ) -> Result<(Vec<Registration>, Vec<RegisterNameError>), RegisterNameError> {
        let mut refusals = Vec::new();
        let mut held = Vec::with_capacity(wanted.len());
        let these = Arc::new(self.clone());
        let mut wanted = wanted.into_iter().peekable();
        while wanted.peek().is_some() {
            let names: Vec<(Name, Meta)> = wanted.by_ref().take(AT_ONCE).collect();
            let register = |reply| self.wish(Wish::Register { names, consent, reply });
            let granted = self.node.request(register).await?;
            let mut granted = granted.ok_or(RegisterNameError::NotReady)?;
            if !granted.is_in(&self.directory) {
                // The scope was left, and joined again by others.
                return Err(NodeClosed.into());
            }
            let born = granted.born;
            held.extend(granted.take().into_iter().map(|name| {
                let held = Held { names: Arc::clone(&these), name, born };
                Registration { held, keep: false, is_lock: false }
            }));
            let refused = std::mem::take(&mut granted.refused);
            refusals.extend(refused.into_iter().map(|(name, refusal)| match refusal {
                Refusal::Taken(by) => RegisterNameError::Taken { name, by: by.node },
                Refusal::Unreachable(by) => RegisterNameError::Unreachable { name, by: by.node },
                Refusal::Full => RegisterNameError::TooMany { name },
            }));
        }
        Ok((held, refusals))
    }

    /// Returns when this node takes part and knows all names that the others hold: from then on a name that is not found
    /// is free, as far as links lead. Who cannot be spoken to is waited for some gossip intervals. Cancel-safe.
    ///
    /// # Errors
    /// As for [`Node::wait_ready`](crate::Node::wait_ready).
    pub async fn ready(&self) -> Result<(), NodeClosed> {
        self.node.wait_ready().await?;
        self.node.request(|reply| self.wish(Wish::Know { reply })).await
    }

    /// Who holds a name, and what it says of it; none if that is nobody, or not known here: see [`Names::ready`].
    /// Allocates nothing.
    pub fn lookup(&self, name: &str) -> Option<Registered> {
        self.directory().book.get(name).map(Registered)
    }

    /// The node that holds a name.
    pub fn whereis(&self, name: &str) -> Option<NodeId> {
        self.lookup(name).map(|registered| registered.node().clone())
    }

    /// Everything under a prefix, in the order of names. Looks at every name there is: a million take some tenths of a
    /// second.
    pub fn list(&self, prefix: &str) -> Vec<Registered> {
        self.directory().list(prefix)
    }

    /// The names under a prefix, in order. Takes as long as [`Names::list`].
    pub fn keys(&self, prefix: &str) -> Vec<Name> {
        self.list(prefix).iter().map(|held| held.name().clone()).collect()
    }

    /// What `choose` wants of all that is held, in no order.
    pub fn select(&self, choose: impl FnMut(&Registered) -> bool) -> Vec<Registered> {
        // User code runs only once nothing is locked.
        let all = self.directory().book.collect(|_| true);
        all.into_iter().map(Registered).filter(choose).collect()
    }

    /// How many names are held, members of groups included ([`Names::join`]).
    pub fn count(&self) -> usize {
        self.directory().book.len()
    }

    /// What happens from now on to names under a prefix: every change of a name once, in order. Of changes on another
    /// node that follow each other at once, or while no link to it stands, only the last may be told, and nothing of a name
    /// that was held no longer than that. Bounded: a reader
    /// that leaves more unread than [`NodeBuilder::event_backlog`](crate::NodeBuilder::event_backlog) gets
    /// [`NameEvent::Lagged`](crate::NameEvent::Lagged) with everything as it stands. Ends when the node closes. Each change
    /// is compared with the prefix of every watch: share one where there would be thousands.
    ///
    /// To know everything at any time, begin to watch and then [`list`](Self::list): some changes are told that the list
    /// has already.
    pub fn watch(&self, prefix: impl Into<String>) -> NameWatch {
        NameWatch::new(self.directory().clone(), prefix.into())
    }

    /// Returns when so many other nodes know everything that this node holds by now. Waits for as long as there are
    /// fewer: use a timeout. Cancel-safe.
    ///
    /// # Errors
    /// The node was closed.
    pub async fn visible_to(&self, peers: usize) -> Result<(), NodeClosed> {
        yielding(pin!(self.node.request(|reply| self.wish(Wish::Reach { peers, reply })))).await
    }

    /// How old at most is what is known of a name, but for the time that messages take: zero while there is a link to
    /// whoever holds it, over which all has arrived that it holds. A link that falls silent is taken for cut after half of
    /// [`Timing::silence_floor`](crate::Timing::silence_floor) (5 s by default); from then on that time counts too.
    pub fn age(&self, of: &Registered) -> Duration {
        let behind = of.0.holder.behind_since();
        let age = |since| self.node.0.clock.boot().since(since) + self.node.0.dead_after;
        behind.map_or(Duration::ZERO, age)
    }

    /// Has `keeps` say whose a name is that this node and another one turn out to hold, in place of the order in which
    /// they registered it. It is given both, this node's first, and says whether this node keeps it. It is asked on one
    /// of the two nodes, so all should have the same. It runs on the node's own thread: it must not wait. If it panics, or
    /// no link comes to stand between the two, the order decides. One of the two always remains.
    ///
    /// # Errors
    /// The node was closed.
    pub async fn resolve_conflicts(
        &self,
        keeps: impl Fn(&Registered, &Registered) -> bool + Send + Sync + 'static,
    ) -> Result<(), NodeClosed> {
        let keeps = move |mine: &Arc<names::Record>, its: &Arc<names::Record>| {
            let (mine, its) = (Registered(mine.clone()), Registered(its.clone()));
            let said = catch_unwind(AssertUnwindSafe(|| keeps(&mine, &its)));
            said.unwrap_or_else(|_| {
                tracing::error!(target: "handover::node", name = %mine.name(), "the resolver of names has panicked: whoever was first keeps it");
                true
            })
        };
        self.node.send(self.wish(Wish::Resolve { by: Resolver(Arc::new(keeps)) })).await
    }
}

/// A name that is nobody's place in a group.
pub(super) fn free(name: &str) -> Result<Name, RegisterNameError> {
    let name = Name::new(name)?;
    if name.as_str().contains(MEMBER) { Err(RegisterNameError::Member { name }) } else { Ok(name) }
}

fn encode<M: Serialize>(meta: &M) -> Result<Meta, RegisterNameError> {
    let encoded = codec::encode(meta, Meta::MAX_LEN);
    let refused = |error: codec::EncodeError| RegisterNameError::Meta(error.to_string());
    encoded.map(|bytes| Meta::copied(&bytes)).map_err(refused)
}

/// A name that this node holds for as long as somebody keeps its [`Registration`], or its
/// [`Process`](crate::Process) goes on. Cheap to clone; it keeps nothing itself.
#[derive(Clone)]
pub struct Held {
    names: Arc<Names>,
    name: Name,
    born: u64,
}

impl Held {
    /// The name.
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// The registration; none once it is lost or released, or the node has closed. While others hold the name as well
    /// and it is not settled whose it is, lookups may answer with another one.
    pub fn get(&self) -> Option<Registered> {
        let own = self.names.directory().book.own(self.name.as_str(), self.names.me());
        own.filter(|own| own.born == self.born).map(Registered)
    }

    /// The fencing token of now, for a sink that takes what [`Fence::accepted_over`] accepts: two sides of a cut can have
    /// the same epoch. It can rise, where two held the name and this one goes on. None as for [`Held::get`].
    pub fn token(&self) -> Option<Fence> {
        self.get().map(|held| Fence::of(held.epoch(), held.session()))
    }

    /// Completes when the name is held here no longer, and says who holds it by then: another node, which had it before;
    /// none if it was released, as a lock is when this node is fenced, or this node has closed. Cancel-safe.
    pub async fn lost(&self) -> Option<Registered> {
        let lost = || self.get().is_none().then_some(());
        // Closed, it holds nothing either.
        let _ = self.names.directory().until(&self.name, lost).await;
        self.names.lookup(self.name.as_str()).filter(|now| now.session() != self.names.me())
    }

    /// Says something else of it; whoever looks it up here afterwards sees that. Nothing happens if it is lost.
    ///
    /// # Errors
    /// The metadata is refused, or the node was closed.
    pub async fn update<M: Serialize>(&self, meta: &M) -> Result<(), RegisterNameError> {
        let meta = encode(meta)?;
        let (name, born) = (self.name.clone(), self.born);
        let update = |reply| self.names.wish(Wish::Update { name, born, meta, reply });
        Ok(self.names.node.request(update).await?)
    }

    /// By what the order of holders goes.
    #[cfg(test)]
    pub(crate) fn key(&self) -> (u64, SessionId) {
        (self.born, self.names.me().clone())
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Held").field(&self.name).finish()
    }
}

/// Holds a name until this is dropped, or another node turns out to have held it before ([`Held::lost`]).
#[derive(Debug)]
#[must_use = "the name is released when this is dropped"]
pub struct Registration {
    held: Held,
    keep: bool,
    is_lock: bool,
}

impl Registration {
    /// Makes it a lock, which is lost when this node is fenced. False if it is by now.
    pub(super) fn lock(&mut self) -> bool {
        self.is_lock = self.held.names.directory().lock(&self.held.name, self.held.born);
        self.is_lock
    }

    /// Releases it, and returns when it is free on this node. Dropping the guard does the same without waiting.
    pub async fn release(self) {
        let held = self.held.clone();
        drop(self);
        held.lost().await;
    }

    /// Holds it for as long as the node lives, or until the name is lost to another node ([`Held::lost`]).
    pub fn forget(mut self) {
        self.keep = true;
    }
}

impl Deref for Registration {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        let (directory, born) = (self.held.names.directory(), self.held.born);
        if self.is_lock {
            directory.unlock(&self.held.name, born);
        }
        directory.release(self.held.name.clone(), born);
    }
}

/// Why a name is not held.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterNameError {
    /// It cannot be a name.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// It has `/~` in it, which stands between a group and its members.
    #[error("{name} would be in a group: leave out `/~`, or use `join`")]
    Member {
        /// The name.
        name: Name,
    },
    /// What is to be said of it cannot be encoded, or is too long.
    #[error("the metadata is refused: {0}")]
    Meta(String),
    /// Somebody holds it.
    #[error("{name} is held by {by}: `lock` waits until it is released, `lookup` finds who has it")]
    Taken {
        /// The name.
        name: Name,
        /// The node that holds it, or asked for it first.
        by: NodeId,
    },
    /// Whoever held it when it was last heard cannot be reached: it may hold it still.
    #[error(
        "{name} was held by {by}, which cannot be reached now: try again once it is back or given up"
    )]
    Unreachable {
        /// The name.
        name: Name,
        /// That node.
        by: NodeId,
    },
    /// This node holds as many names as it may.
    #[error(
        "{name} is one name too many: release some, or raise `max_registrations` on every node"
    )]
    TooMany {
        /// The name.
        name: Name,
    },
    /// This node does not know yet what the others hold.
    #[error("this node is still joining: await `wait_ready` first")]
    NotReady,
    /// The node was closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}
