//! Names from a user's side: a handle, and guards of what is registered.

mod follow;
pub(super) mod groups;
pub(crate) mod locks;
pub(crate) mod processes;

use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Serialize;

use crate::codec;
use crate::messaging::Router;
use crate::node::Node;
use crate::node::shared::command::Command;
use crate::node::shared::error::NodeClosed;
use crate::node::shared::names::{Granted, NameRequest, NotGranted};
use crate::registry::{Directory, Registered};
use crate::rules::ids::{InvalidName, Name, NodeId, SessionId};
use crate::rules::lease::Fence;
use crate::rules::limits::Copied;
use crate::rules::names::{self, Consent, Kind, MEMBER_SEPARATOR, Meta, Refusal, Resolver, Scope};
use crate::task::yielding::yielding;

/// Names that are asked for in one go: the control loop has other things to do in between.
const AT_ONCE: usize = 4096;

/// A registry that maps names to the nodes that hold them. A registered name ends with its node.
/// For work that must continue when its node stops, start a task instead.
///
/// Reads come from memory and never wait. They see this node's registrations at once. On a quiet
/// network, another node's registration arrives within a millisecond, or within a few milliseconds
/// during a burst of changes. Cloning is cheap.
///
/// During a network partition, each side can have its own holder of a name: see [`Held::lost`].
/// Nodes that share only Postgres each have their own names and locks.
///
/// ```no_run
/// # async fn example(node: handover::Node) -> handover::Result<()> {
/// let names = node.names();
/// names.ready().await?; // waits until this node knows its peers' names
/// let held = names.lock("leader/eu").await?; // waits for the lock; dropping `held` releases it
/// held.update(&"10.0.0.7:80").await?;
/// let leader = names.lookup("leader/eu"); // works on every node, and reads from memory
/// let echo = |line: String| async move { format!("{line}!") };
/// let _process = names.process("user/ann", &(), echo).await?;
/// let answer: String = names.call("user/ann", "hello".to_owned()).await?; // from any node
/// let _in_room = names.join_process("room/1", &(), async |line: String| println!("{line}")).await?;
/// names.publish("room/1", answer).await; // reaches the group's processes on all nodes
/// # drop((held, leader));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Names {
    node: Node,
    scope: Scope,
    directory: Arc<Directory>,
    router: Arc<Router>,
    replaces: bool,
}

impl Names {
    /// Those of all nodes.
    pub(crate) fn common(node: &Node) -> Self {
        let (node, shared_state) = (node.clone(), &node.local().shared_state);
        let (directory, router) = (shared_state.names.clone(), shared_state.router.clone());
        Self { node, scope: Scope::All, directory, router, replaces: false }
    }

    /// Joins a scope, which is a separate registry shared only by the nodes that join it.
    ///
    /// Only those nodes store the scope's names and are consulted about them. The same name can be
    /// held independently in different scopes. Scopes are not nested: a scope's name identifies the
    /// same scope from any `Names`.
    ///
    /// # Errors
    /// The scope's name is invalid, or the node is closed.
    pub async fn scope(&self, name: impl AsRef<str>) -> Result<Self, RegisterNameError> {
        let scope = Scope::Joined(Name::new(name)?);
        let join = |reply| Command::Names(scope.clone(), NameRequest::Join { reply });
        let (directory, router) = self.node.local().request(join).await?;
        Ok(Self { node: self.node.clone(), scope, directory, router, replaces: self.replaces })
    }

    /// Returns a handle whose registrations and processes take a name from its present holder, on
    /// any node. Use it where the newest registration is the right one, as for a user who
    /// reconnects.
    ///
    /// The previous holder's [`Held::lost`] completes, and its process ends. A call returns when
    /// all connected nodes know the new holder, or with [`Consent::Local`] at once. A holder that
    /// is unreachable loses the name when the partition heals. If both sides of a partition
    /// replace a name, the later one by the nodes' wall clocks keeps it. A function given to
    /// [`Names::resolve_conflicts`] is not asked. `lock` and `join` replace nobody. Names and
    /// locks share one namespace, so a registration also takes a lock of the same name.
    ///
    /// ```no_run
    /// # async fn example(names: handover::names::Names) -> handover::Result<()> {
    /// let connection = names.replacing().register("user/ann", &()).await?;
    /// connection.lost().await; // Ann has connected again, to this node or another
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn replacing(&self) -> Self {
        Self { replaces: true, ..self.clone() }
    }

    /// Leaves this scope, which ends all of this node's handles to it.
    ///
    /// This node releases its names in the scope, forgets the scope's other names, and is no longer
    /// consulted about them. To leave the cluster-wide registry, use [`Node::leave`].
    ///
    /// # Errors
    /// The node is closed.
    pub async fn quit(self) -> Result<(), NodeClosed> {
        let of = self.directory.clone();
        self.node.local().request(|reply| self.wish(NameRequest::Quit { of, reply })).await
    }

    /// Returns the sorted ids of the nodes in this registry, including this node. A node that has
    /// just joined a scope lists each peer until the peer reports that it is not a member.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn nodes(&self) -> Result<Vec<NodeId>, NodeClosed> {
        self.node.local().request(|reply| self.wish(NameRequest::Nodes { reply })).await
    }

    fn wish(&self, wish: NameRequest) -> Command {
        Command::Names(self.scope.clone(), wish)
    }

    pub(crate) const fn router(&self) -> &Arc<Router> {
        &self.router
    }

    pub(crate) const fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Numbers those that join groups here.
    pub(super) fn next_member(&self) -> u64 {
        self.node.local().shared_state.members.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn me(&self) -> &SessionId {
        self.node.session()
    }

    /// Registers a name until the returned guard is dropped, and attaches `meta` (at most 1 KiB
    /// when encoded) to the name.
    ///
    /// All live nodes are consulted first, which takes one round trip. A node that falls silent
    /// delays the calls of the next four gossip intervals (2 s), and no later ones. To take a name
    /// from its holder, use [`Names::replacing`].
    ///
    /// # Errors
    /// See [`RegisterNameError`]. After an error, or if you drop the future, the name is not held.
    pub async fn register<M: Serialize>(
        &self,
        name: impl AsRef<str>,
        meta: &M,
    ) -> Result<Registration, RegisterNameError> {
        self.register_as(name, meta, Consent::Arbitrated).await
    }

    /// Like [`Names::register`], but with [`Consent::Local`] no other node is consulted.
    ///
    /// If two nodes register the same name, they detect the conflict once they can reach each
    /// other. The node that registered later, according to their wall clocks, loses the name.
    ///
    /// # Errors
    /// The same as for [`Names::register`].
    pub async fn register_as<M: Serialize>(
        &self,
        name: impl AsRef<str>,
        meta: &M,
        consent: Consent,
    ) -> Result<Registration, RegisterNameError> {
        let registration = self.hold(free(name.as_ref())?, meta, consent).await?;
        self.await_replacement(consent).await?;
        Ok(registration)
    }

    /// Waits until the connected nodes know the names that this handle has taken from their holders.
    async fn await_replacement(&self, consent: Consent) -> Result<(), NodeClosed> {
        if !self.replaces || consent == Consent::Local {
            return Ok(());
        }
        self.node
            .local()
            .request(|reply| self.wish(NameRequest::Reach { peers: None, reply }))
            .await
    }

    /// Whatever the name says.
    pub(crate) async fn hold(
        &self,
        name: Name,
        meta: &impl Serialize,
        consent: Consent,
    ) -> Result<Registration, RegisterNameError> {
        only(self.hold_all(vec![(name, encode(meta)?)], consent).await?)
    }

    /// Registers many names at once, which is much faster than registering them one by one.
    ///
    /// Returns the guards of the registered names, and the errors of the other names. If a name
    /// appears twice, its second occurrence is refused.
    ///
    /// # Errors
    /// A name or its metadata is invalid, which is checked before any node is consulted. The call
    /// also fails if this node is not ready or is closed. Any names that the call had already
    /// registered are released.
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
        self.await_replacement(consent).await?;
        refusals.extend(refused);
        Ok((held, refusals))
    }

    async fn hold_all(
        &self,
        wanted: Vec<(Name, Meta)>,
        consent: Consent,
    ) -> Result<(Vec<Registration>, Vec<RegisterNameError>), RegisterNameError> {
        let (mut held, mut refusals) = (Vec::with_capacity(wanted.len()), Vec::new());
        let is_member = |(name, _): &(Name, Meta)| name.as_str().contains(MEMBER_SEPARATOR);
        let replaces = self.replaces && !wanted.first().is_some_and(is_member);
        if replaces && self.directory.is_closed() {
            // The node may have joined the scope again, and this old handle must not end a name there.
            return Err(NodeClosed.into());
        }
        let mut wanted = wanted.into_iter().peekable();
        while wanted.peek().is_some() {
            let names: Vec<(Name, Meta)> = wanted.by_ref().take(AT_ONCE).collect();
            let register = |reply| match replaces {
                true => self.wish(NameRequest::Replace { names, reply }),
                false => self.wish(NameRequest::Register { names, consent, reply }),
            };
            self.accept(self.node.local().request(register).await?, &mut held, &mut refusals)?;
        }
        Ok((held, refusals))
    }

    /// Turns the control loop's answer into guards and errors.
    fn accept(
        &self,
        answer: Result<Granted, NotGranted>,
        held: &mut Vec<Registration>,
        refusals: &mut Vec<RegisterNameError>,
    ) -> Result<(), RegisterNameError> {
        let mut granted = answer.map_err(|refusal| match refusal {
            NotGranted::Joining => RegisterNameError::NotReady,
        })?;
        if !granted.is_in(&self.directory) {
            // The scope was left, and joined again by others.
            return Err(NodeClosed.into());
        }
        let (names, born) = (Arc::new(self.clone()), granted.born);
        held.extend(granted.take().into_iter().map(|name| Registration {
            held: Held { names: Arc::clone(&names), name, born },
            keep: false,
        }));
        let refused = std::mem::take(&mut granted.refused);
        refusals.extend(refused.into_iter().map(|(name, refusal)| match refusal {
            Refusal::Taken(by) => RegisterNameError::Taken { name, by: by.node },
            Refusal::Unreachable(by) => RegisterNameError::Unreachable { name, by: by.node },
            Refusal::Full => RegisterNameError::TooMany { name },
            Refusal::Unanswered => RegisterNameError::Unanswered { name },
        }));
        Ok(())
    }

    /// Waits until this node has joined and has received the names that its peers hold.
    /// Cancel-safe.
    ///
    /// Afterwards, a name that a lookup does not find is free among the connected nodes. The call
    /// waits a few gossip intervals for a silent peer. For a peer that is alive, it waits until the
    /// names arrive, directly or through another node.
    ///
    /// # Errors
    /// The same as for [`Node::wait_ready`](crate::Node::wait_ready).
    pub async fn ready(&self) -> Result<(), NodeClosed> {
        self.node.wait_ready().await?;
        self.node.local().request(|reply| self.wish(NameRequest::Know { reply })).await
    }

    /// Returns a name's holder and metadata, without allocating. Returns `None` if the name is free
    /// or this node does not know it yet; see [`Names::ready`].
    pub fn lookup(&self, name: &str) -> Option<Registered> {
        self.directory().index.get(name).map(Registered)
    }

    /// Returns the node that holds a name.
    pub fn whereis(&self, name: &str) -> Option<NodeId> {
        self.lookup(name).map(|registered| registered.node().clone())
    }

    /// Returns all registrations whose names start with `prefix`, sorted by name. The call scans
    /// every name, which takes a few tenths of a second for a million names.
    pub fn list(&self, prefix: &str) -> Vec<Registered> {
        self.directory().list(prefix)
    }

    /// Returns the sorted names that start with `prefix`. Takes as long as [`Names::list`].
    pub fn keys(&self, prefix: &str) -> Vec<Name> {
        self.list(prefix).iter().map(|held| held.name().clone()).collect()
    }

    /// Returns the registrations for which `choose` returns true, in no particular order.
    pub fn select(&self, choose: impl FnMut(&Registered) -> bool) -> Vec<Registered> {
        // User code runs only once nothing is locked.
        let all = self.directory().index.collect(|_| true);
        all.into_iter().map(Registered).filter(choose).collect()
    }

    /// Returns the number of registered names, including members of groups ([`Names::join`]).
    pub fn count(&self) -> usize {
        self.directory().index.held_count()
    }

    /// Waits until `peers` other nodes know all the names that this node currently holds. The wait
    /// has no limit if the cluster has too few nodes, so add a timeout. Cancel-safe.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn visible_to(&self, peers: usize) -> Result<(), NodeClosed> {
        yielding(pin!(
            self.node
                .local()
                .request(|reply| self.wish(NameRequest::Reach { peers: Some(peers), reply }))
        ))
        .await
    }

    /// Returns an upper bound on how stale this node's record of a name is, excluding network
    /// delay.
    ///
    /// The age is zero while this node is connected to the holder and has received all of the
    /// holder's names. A silent connection counts as broken after half of
    /// [`Timing::silence_floor`](crate::Timing::silence_floor) (5 s by default). From then on, the
    /// age includes that silent period.
    pub fn age(&self, of: &Registered) -> Duration {
        let behind = of.0.holder.behind_since();
        let age =
            |since| self.node.local().clock.boot().since(since) + self.node.local().dead_after;
        behind.map_or(Duration::ZERO, age)
    }

    /// Sets a function that decides which node keeps a name that two nodes have registered. By
    /// default, the earlier registration wins. The function is not asked about locks, or about the
    /// registrations of [`Names::replacing`].
    ///
    /// `keeps` receives this node's registration and then the other node's, and returns whether
    /// this node keeps the name. Only one of the two nodes calls its function, so set the same
    /// function on all nodes. The function runs on the node's own thread and must not block.
    ///
    /// If the function panics, or the two nodes cannot connect, the earlier registration wins. In
    /// every case, one of the two registrations remains.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn resolve_conflicts(
        &self,
        keeps: impl Fn(&Registered, &Registered) -> bool + Send + Sync + 'static,
    ) -> Result<(), NodeClosed> {
        let keeps = move |mine: &Arc<names::Record>, its: &Arc<names::Record>| {
            let (mine, its) = (Registered(mine.clone()), Registered(its.clone()));
            let said = catch_unwind(AssertUnwindSafe(|| keeps(&mine, &its)));
            said.unwrap_or_else(|_| {
                tracing::error!(
                    target: "handover::node", name = %crate::error::one_line(mine.name()),
                    "the function given to `resolve_conflicts` panicked, so the earlier \
                     registration keeps the name"
                );
                true
            })
        };
        self.node
            .local()
            .send(self.wish(NameRequest::Resolve { by: Resolver(Arc::new(keeps)) }))
            .await
    }
}

/// The result of a call for one name.
fn only(
    (mut held, mut refused): (Vec<Registration>, Vec<RegisterNameError>),
) -> Result<Registration, RegisterNameError> {
    held.pop().ok_or_else(|| refused.pop().unwrap_or(NodeClosed.into()))
}

/// A name that is nobody's place in a group.
pub(crate) fn free(name: &str) -> Result<Name, RegisterNameError> {
    let name = Name::new(name)?;
    if name.as_str().contains(MEMBER_SEPARATOR) {
        Err(RegisterNameError::Member { name })
    } else {
        Ok(name)
    }
}

fn encode<M: Serialize>(meta: &M) -> Result<Meta, RegisterNameError> {
    let encoded = codec::encode(meta, Meta::MAX_LEN);
    let refused = |error: codec::EncodeError| RegisterNameError::Meta(error.to_string());
    encoded.map(|bytes| Meta::copied(&bytes)).map_err(refused)
}

/// A reference to a name that this node holds. The name stays registered while its [`Registration`]
/// exists or its [`Process`](crate::names::Process) runs. A `Held` is cheap to clone, and does not keep
/// the name registered.
#[derive(Clone)]
pub struct Held {
    names: Arc<Names>,
    name: Name,
    born: u64,
}

impl Held {
    /// Returns the name.
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns this node's registration, or `None` once the name is lost or released or the node is
    /// closed. During an unresolved conflict over the name, lookups may return another node's
    /// registration.
    pub fn get(&self) -> Option<Registered> {
        let own = self.names.directory().index.get_own(self.name.as_str(), self.names.me());
        own.filter(|own| own.registered_at == self.born).map(Registered)
    }

    /// Returns the current fencing token, or `None` in the same cases as [`Held::get`].
    ///
    /// The receiver must check tokens as [`Fence::accepted_over`] does, because the two sides of a
    /// partition can have the same epoch.
    ///
    /// A lock's token never changes. The token of any other name rises when this node wins a
    /// conflict over the name, so it does not protect work that reads a value and then writes it.
    /// Do such work under a lock ([`Names::with_lock`]).
    pub fn token(&self) -> Option<Fence> {
        self.get().map(|held| Fence::of(held.epoch(), held.session()))
    }

    /// Waits until this node no longer holds the name. Cancel-safe.
    ///
    /// Returns the name's new registration if this one lost a conflict or was replaced, and that
    /// one still holds the name. Returns `None` if the name was released or the node closed. A node
    /// that fences itself releases its locks.
    pub async fn lost(&self) -> Option<Registered> {
        let lost = || self.get().is_none().then_some(());
        // Closed, it holds nothing either.
        let _ = self.names.directory().until(&self.name, lost).await;
        let now = self.names.lookup(self.name.as_str());
        now.filter(|now| now.session() != self.names.me() || now.0.kind == Kind::Replacing)
    }

    /// Replaces the name's metadata. Later lookups on this node see the new value. Has no effect if
    /// the name is lost.
    ///
    /// # Errors
    /// The metadata cannot be encoded or is too large, or the node is closed.
    pub async fn update<M: Serialize>(&self, meta: &M) -> Result<(), RegisterNameError> {
        let meta = encode(meta)?;
        let (name, born) = (self.name.clone(), self.born);
        let update = |reply| self.names.wish(NameRequest::Update { name, born, meta, reply });
        Ok(self.names.node.local().request(update).await?)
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

/// A guard that holds a name until the guard is dropped, or until this node loses a conflict over
/// the name ([`Held::lost`]).
#[derive(Debug)]
#[must_use = "the name is released when this is dropped"]
pub struct Registration {
    held: Held,
    keep: bool,
}

impl Registration {
    /// Releases the name, and waits until it is free on this node. Dropping the guard releases the
    /// name without waiting.
    pub async fn release(self) {
        let held = self.held.clone();
        drop(self);
        held.lost().await;
    }

    /// Gives up the guard but keeps the name, until the node ends or loses the name to another node
    /// ([`Held::lost`]).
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
        self.held.names.directory().release(self.held.name.clone(), self.held.born);
    }
}

/// The reason why a name was not registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterNameError {
    /// The name is invalid.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The name contains `/~`, which is reserved to separate a group from its members.
    #[error(
        "{name} contains `/~`, which is reserved for members of groups: remove `/~`, or use \
         `join`"
    )]
    Member {
        /// The requested name.
        name: Name,
    },
    /// The metadata cannot be encoded, or is too large.
    #[error("the metadata is refused: {0}")]
    Meta(String),
    /// The name is already registered.
    #[error(
        "{name} is held by {by}: wait for the name with `lock`, or find its holder with `lookup`"
    )]
    Taken {
        /// The requested name.
        name: Name,
        /// The node that holds the name, or requested it first.
        by: NodeId,
    },
    /// The name's last known holder is unreachable, and may still hold the name.
    #[error(
        "{name} was held by {by}, which cannot be reached now: try again after that node returns \
         or is declared dead"
    )]
    Unreachable {
        /// The requested name.
        name: Name,
        /// The unreachable node.
        by: NodeId,
    },
    /// Other nodes are alive, but none of them has answered whether the name is free.
    #[error(
        "no other node answered whether {name} is free, although some are alive: see `handover \
         status` for the state of this node's links, and try again"
    )]
    #[non_exhaustive]
    Unanswered {
        /// The requested name.
        name: Name,
    },
    /// This node has reached `max_registrations`.
    #[error(
        "{name} would exceed this node's limit of names: release some names, or raise \
         `max_registrations` on every node"
    )]
    TooMany {
        /// The requested name.
        name: Name,
    },
    /// This node does not yet know which names its peers hold.
    #[error("this node is still joining: await `wait_ready` first")]
    NotReady,
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}
