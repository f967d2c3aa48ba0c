//! A node's list of managers, with failover between them. Any manager will do, since they forward leader-only requests
//! to the leader.
//!
//! **Each node tries them in its own order** (rendezvous hashing), so that all managers get an equal share of the
//! nodes, including the nodes of a manager that is gone.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::select_ok;
use tonic::transport::Channel;

use super::{ConnectionKind, Peers, WireError};
use crate::api::ca_client::CaClient;
use crate::api::dispatcher_client::DispatcherClient;
use crate::api::{GetRootCaRequest, ManagerPeer, UpdateTaskStatusRequest};
use crate::env::Clock;
use crate::timing::Timing;

/// How long to wait for a manager before also trying the next, in milliseconds before scaling.
const HEAD_START_MS: u64 = 200;

/// The managers known to this node, and which of them is used now.
#[derive(Debug)]
pub(crate) struct Managers {
    peers: Arc<Peers>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    known: Mutex<ManagerList>,
}

impl Managers {
    /// Starts with the managers that `node` knew when it last ran, or with those given to `join`.
    pub(crate) fn new(
        peers: Arc<Peers>,
        node: &str,
        known: Vec<ManagerPeer>,
        timing: Timing,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { peers, timing, clock, known: Mutex::new(ManagerList::new(node, known)) }
    }

    /// Sets the addresses through which a worker joined, used when no manager answers at its own address. A load
    /// balancer or forwarded port may be the only route.
    pub(crate) fn with_fallback_addrs(self, detours: Vec<String>) -> Self {
        self.lock_list().set_fallback_addrs(detours);
        self
    }

    /// The addresses from [`Self::with_fallback_addrs`] that are still useful.
    pub(crate) fn fallback_addrs(&self) -> Vec<String> {
        self.lock_list().detours.clone()
    }

    fn lock_list(&self) -> MutexGuard<'_, ManagerList> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection to the current manager. Fails only if none is known; an unreachable manager is detected on use.
    ///
    /// # Errors
    /// If no manager is known or its address is invalid.
    pub(crate) async fn current_manager_channel(&self, lane: ConnectionKind) -> Result<Channel, WireError> {
        let addr = self.lock_list().current_addr().ok_or(WireError::NoManagers)?;
        self.peers.channel_of_kind(&addr, lane)
    }

    /// The address of the manager in use.
    pub(crate) fn current_addr(&self) -> Option<String> {
        self.lock_list().current_addr()
    }

    /// Switches to another manager after the current one failed to respond or to reach the leader.
    pub(crate) fn fail_over(&self) {
        if let Some(addr) = self.lock_list().advance_to_next_manager() {
            self.peers.drop_connections_to(&addr);
        }
    }

    /// Selects the next manager that responds, starting with the current one. Attempts are staggered, so dead managers
    /// cause little delay.
    pub(crate) async fn select_responsive_manager(&self) {
        let next = self.lock_list().addrs_to_try();
        let asked = next.into_iter().zip(0..).map(|(addr, turn)| {
            Box::pin(async move {
                self.clock.sleep(self.timing.scaled_millis(HEAD_START_MS) * turn).await;
                let mut client = CaClient::new(self.peers.channel(&addr).map_err(drop)?);
                client.get_root_ca(GetRootCaRequest {}).await.map_err(drop)?;
                Ok::<_, ()>(addr)
            })
        });
        let asked: Vec<_> = asked.collect();
        // With a single one there is nothing to choose.
        if asked.len() > 1
            && let Ok(Ok((addr, _))) = self.clock.timeout(self.timing.connect_timeout(), select_ok(asked)).await
        {
            self.lock_list().select_manager(&addr);
        }
    }

    /// Switches back to this node's preferred manager, if another is in use and the preferred one can forward requests
    /// of `session` to the leader. Returns whether it did.
    pub(crate) async fn try_use_preferred_manager(&self, session: &str) -> bool {
        let Some(first) = self.lock_list().unused_preferred_addr() else { return false };
        let Ok(channel) = self.peers.channel(&first) else { return false };
        let nothing = UpdateTaskStatusRequest { session_id: session.to_owned(), updates: Vec::new() };
        let mut client = DispatcherClient::new(channel);
        let told = self.clock.timeout(self.timing.connect_timeout(), client.update_task_status(nothing)).await;
        let reached = matches!(told, Ok(Ok(_)));
        if reached {
            let left = self.lock_list().current_addr();
            self.lock_list().select_manager(&first);
            // Or it would be kept open for nothing.
            left.iter().for_each(|addr| self.peers.drop_connections_to(addr));
        }
        reached
    }

    /// Replaces the list; the manager in use stays in use if it is still in it.
    pub(crate) fn set_managers(&self, managers: Vec<ManagerPeer>) {
        if !managers.is_empty() {
            self.lock_list().set_managers(managers);
        }
    }

    /// The known managers.
    pub(crate) fn known_managers(&self) -> Vec<ManagerPeer> {
        self.lock_list().managers.clone()
    }
}

#[derive(Debug, Default)]
struct ManagerList {
    /// The ID of the node that the order is computed for.
    node: String,
    managers: Vec<ManagerPeer>,
    /// The managers' addresses, in the order to try.
    order: Vec<String>,
    /// Index in `order` of the manager in use.
    used: usize,
    /// Fallback addresses that reach a manager.
    detours: Vec<String>,
    /// The fallback address in use until a manager responds at its own address.
    detour: Option<String>,
}

impl ManagerList {
    fn new(node: &str, managers: Vec<ManagerPeer>) -> Self {
        let mut known = Self { node: node.to_owned(), ..Self::default() };
        known.set_managers(managers);
        known
    }

    fn set_managers(&mut self, managers: Vec<ManagerPeer>) {
        if self.managers == managers {
            return;
        }
        let used = self.current_addr();
        self.order = managers.iter().map(|manager| manager.addr.clone()).collect();
        // Adding or removing a manager does not reorder the others.
        self.order.sort_by_cached_key(|addr| {
            let mut hasher = DefaultHasher::new();
            (&self.node, addr).hash(&mut hasher);
            hasher.finish()
        });
        self.managers = managers;
        self.set_fallback_addrs(self.detours.clone());
        self.used = 0;
        used.iter().for_each(|addr| self.select_manager(addr));
    }

    /// Sets the fallback addresses, excluding managers' own, which must be dropped with their manager. A manager node
    /// keeps none: if it formed its own cluster, they would reconnect it to the old one.
    fn set_fallback_addrs(&mut self, mut detours: Vec<String>) {
        for manager in self.managers.iter().filter(|manager| !manager.node_id.is_empty()) {
            detours.retain(|addr| *addr != manager.addr && manager.node_id != self.node);
        }
        self.detours = detours;
    }

    fn current_addr(&self) -> Option<String> {
        self.detour.as_ref().or(self.order.get(self.used)).cloned()
    }

    fn select_manager(&mut self, addr: &str) {
        let place = self.order.iter().position(|known| known == addr);
        self.used = place.unwrap_or(self.used);
        self.detour = self.detours.iter().find(|known| place.is_none() && known.as_str() == addr).cloned();
    }

    /// Moves to the next manager and returns the previous one.
    fn advance_to_next_manager(&mut self) -> Option<String> {
        let failed = self.current_addr();
        self.used = (self.used + 1) % self.order.len().max(1);
        failed
    }

    fn addrs_to_try(&self) -> Vec<String> {
        let (before, after) = self.order.split_at(self.used);
        let detours = self.detours.iter().filter(|addr| !self.order.contains(addr));
        after.iter().chain(before).chain(detours).cloned().collect()
    }

    /// The preferred manager's address, if another is in use.
    fn unused_preferred_addr(&self) -> Option<String> {
        self.order.first().filter(|_| self.used > 0 || self.detour.is_some()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::{Endpoint, Server};

    use super::*;
    use crate::api::ca_server::CaServer;
    use crate::ca::CaService;
    use crate::env::AgentEnv;
    use crate::store::MemoryStore;

    fn managers(addrs: &[&str]) -> Vec<ManagerPeer> {
        addrs.iter().map(|addr| ManagerPeer { addr: (*addr).into(), ..ManagerPeer::default() }).collect()
    }

    /// How many nodes use which manager.
    fn shares(nodes: &[ManagerList]) -> BTreeMap<String, usize> {
        nodes.iter().filter_map(ManagerList::current_addr).fold(BTreeMap::new(), |mut shares, addr| {
            *shares.entry(addr).or_default() += 1;
            shares
        })
    }

    #[test]
    fn a_thousand_nodes_are_spread_over_the_managers_also_when_one_is_gone_or_has_come() {
        let three = managers(&["10.0.0.1:2377", "10.0.0.2:2377", "10.0.0.3:2377"]);
        let known = |number| ManagerList::new(&format!("node{number}"), three.clone());
        let mut nodes: Vec<ManagerList> = (0..1000).map(known).collect();
        let about = |shares: BTreeMap<String, usize>, part: usize| {
            let even = |nodes: &usize| nodes.abs_diff(1000 / part) < 60;
            assert!(shares.len() == part && shares.values().all(even), "{shares:?}");
        };
        about(shares(&nodes), 3);
        let is_first = |node: &&mut ManagerList| node.current_addr().as_deref() == Some("10.0.0.1:2377");
        nodes.iter_mut().filter(is_first).for_each(|node| drop(node.advance_to_next_manager()));
        about(shares(&nodes), 2);

        // They have joined by the only manager that there was.
        let known = |number| ManagerList::new(&format!("node{number}"), three[..1].to_vec());
        let mut nodes: Vec<ManagerList> = (0..1000).map(known).collect();
        nodes.iter_mut().for_each(|node| node.set_managers(three.clone()));
        assert_eq!(shares(&nodes).len(), 1, "who is in use stays in use");
        for node in &mut nodes {
            node.unused_preferred_addr().iter().for_each(|first| node.select_manager(first));
        }
        about(shares(&nodes), 3);
    }

    #[test]
    fn every_manager_is_asked_before_one_is_asked_again() {
        let mut known = ManagerList::new("node", managers(&["a:1", "b:1", "c:1"]));
        let next = known.addrs_to_try();
        let asked: Vec<String> = (0..3).filter_map(|_| known.advance_to_next_manager()).collect();
        assert_eq!((asked, known.current_addr()), (next.clone(), next.first().cloned()));
        known.advance_to_next_manager();
        // The others are where they were.
        known.set_managers(managers(&["c:1", "b:1", "a:1", "d:1"]));
        assert_eq!(known.current_addr().as_ref(), next.get(1));
        known.set_managers(managers(&["e:1"]));
        assert_eq!(known.current_addr().as_deref(), Some("e:1"));
    }

    #[tokio::test]
    async fn a_manager_that_does_not_answer_holds_up_nobody() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let answers = listener.local_addr().unwrap().to_string();
        let ca = CaService::new(Arc::new(MemoryStore::new()), AgentEnv::system(), b"root".to_vec());
        let serving = Server::builder().add_service(CaServer::new(ca));
        let serving = tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        let peers = Peers::with_connector(|addr| {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"));
            Ok(endpoint.map_err(|_| WireError::Address(addr.to_owned()))?.connect_lazy())
        });
        let known = managers(&[&silent.local_addr().unwrap().to_string(), &answers]);
        // This process, too, may have to wait for its turn.
        let timing = Timing::scaled(4.0);
        let managers = Managers::new(Arc::new(peers), "node", known, timing, AgentEnv::system().clock);
        while managers.lock_list().current_addr().as_ref() == Some(&answers) {
            managers.fail_over();
        }
        managers.select_responsive_manager().await;
        assert_eq!(managers.lock_list().current_addr(), Some(answers));
        serving.abort();
    }

    #[test]
    fn a_worker_asks_last_where_it_has_joined_unless_that_was_a_managers_own_address() {
        let named = |id: &str| vec![ManagerPeer { node_id: id.into(), addr: format!("{id}:1") }];
        let mut known = ManagerList::new("node", managers(&["balancer:1", "a:1"]));
        known.set_fallback_addrs(known.addrs_to_try());
        known.select_manager("balancer:1");
        known.set_managers(named("a"));
        known.advance_to_next_manager();
        assert_eq!(known.current_addr().as_deref(), Some("balancer:1"));
        assert_eq!(known.unused_preferred_addr().as_deref(), Some("a:1"));
        known.set_managers(named("b"));
        assert_eq!(known.addrs_to_try(), ["b:1", "balancer:1"]);
        // It is promoted.
        known.set_managers(named("node"));
        assert_eq!(known.addrs_to_try(), ["node:1"]);
        assert_eq!(known.current_addr().as_deref(), Some("node:1"));
    }

    #[test]
    fn a_list_that_changes_while_a_manager_fails_stops_nobody() {
        let peers = Arc::new(Peers::with_connector(|_| Err(WireError::NoManagers)));
        let clock = AgentEnv::system().clock;
        let shared = Arc::new(Managers::new(peers, "node", managers(&["a:1"]), Timing::default(), clock));
        let (done, ends) = std::sync::mpsc::channel();
        for list in [managers(&["a:1"]), managers(&["b:1", "c:1"])] {
            let (shared, done) = (shared.clone(), done.clone());
            // Not joined: two that wait for each other would keep the test for ever.
            std::thread::spawn(move || {
                for _ in 0..10_000 {
                    shared.set_managers(list.clone());
                    shared.fail_over();
                    assert!(shared.current_addr().is_some());
                }
                done.send(()).unwrap();
            });
        }
        drop(done);
        (0..2).for_each(|_| ends.recv_timeout(std::time::Duration::from_secs(120)).unwrap());
    }
}
