//! A node's list of managers, with failover between them. Any manager will do, since they forward leader-only requests
//! to the leader.
//!
//! **Each node tries the managers in a node-specific order**, computed by rendezvous hashing. This spreads the nodes evenly over the
//! managers, including when a manager fails and its nodes reconnect to the others.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::select_ok;
use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::{GetRootCaRequest, ManagerPeer, UpdateTaskStatusRequest};
use skep_cluster_model::env::Clock;
use skep_cluster_model::timing::Timing;
use tonic::transport::Channel;

use super::{ConnectionKind, Peers, WireError};

/// How long to wait for a manager before also trying the next one, in milliseconds before the time scale is applied.
const HEAD_START_MS: u64 = 200;

/// The managers known to this node, and which of them is used now.
#[derive(Debug)]
pub struct Managers {
    peers: Arc<Peers>,
    timing: Timing,
    clock: Arc<dyn Clock>,
    list: Mutex<ManagerList>,
}

impl Managers {
    /// Starts with the managers that `node` knew when it last ran, or with those given to `join`.
    pub fn new(
        peers: Arc<Peers>,
        node: &str,
        managers: Vec<ManagerPeer>,
        timing: Timing,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { peers, timing, clock, list: Mutex::new(ManagerList::new(node, managers)) }
    }

    /// Sets the addresses through which a worker joined, used when no manager answers at its own address. A load
    /// balancer or forwarded port may be the only route.
    pub fn with_fallback_addrs(self, fallback_addrs: Vec<String>) -> Self {
        self.lock_list().set_fallback_addrs(fallback_addrs);
        self
    }

    /// Returns the join addresses passed to [`Self::with_fallback_addrs`], except those that are now known to be a manager's direct
    /// address. The list is empty if this node is itself a manager.
    pub fn fallback_addrs(&self) -> Vec<String> {
        self.lock_list().detours.clone()
    }

    fn lock_list(&self) -> MutexGuard<'_, ManagerList> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection to the current manager. Fails only if none is known; an unreachable manager is detected on use.
    ///
    /// # Errors
    /// If no manager is known or its address is invalid.
    pub async fn current_manager_channel(&self, connection_kind: ConnectionKind) -> Result<Channel, WireError> {
        let addr = self.lock_list().current_addr().ok_or(WireError::NoManagers)?;
        self.peers.channel_of_kind(&addr, connection_kind)
    }

    /// The address of the manager in use.
    pub fn current_addr(&self) -> Option<String> {
        self.lock_list().current_addr()
    }

    /// Switches to another manager after the current one failed to respond or to reach the leader.
    pub fn fail_over(&self) {
        if let Some(addr) = self.lock_list().advance_to_next_manager() {
            self.peers.drop_connections_to(&addr);
        }
    }

    /// Selects the next manager that responds, starting with the current one. Attempts are staggered, so dead managers
    /// cause little delay.
    pub async fn select_responsive_manager(&self) {
        let addrs = self.lock_list().addrs_to_try();
        let probes = addrs.into_iter().zip(0..).map(|(addr, index)| {
            Box::pin(async move {
                self.clock.sleep(self.timing.scaled_millis(HEAD_START_MS) * index).await;
                let mut client = CaClient::new(self.peers.channel(&addr).map_err(drop)?);
                client.get_root_ca(GetRootCaRequest {}).await.map_err(drop)?;
                Ok::<_, ()>(addr)
            })
        });
        let probes: Vec<_> = probes.collect();
        // Switch to the first manager that responds. Skip the probes if there is only one address to choose from.
        if probes.len() > 1
            && let Ok(Ok((addr, _))) = self.clock.timeout(self.timing.connect_timeout(), select_ok(probes)).await
        {
            self.lock_list().select_manager(&addr);
        }
    }

    /// Switches back to the first manager in this node's preference order, if it is not in use and can forward a test request for the agent
    /// session `session` to the leader. Returns true if the switch was made.
    pub async fn try_use_preferred_manager(&self, session: &str) -> bool {
        let Some(preferred_addr) = self.lock_list().unused_preferred_addr() else { return false };
        let Ok(channel) = self.peers.channel(&preferred_addr) else { return false };
        let empty_request = UpdateTaskStatusRequest { session_id: session.to_owned(), updates: Vec::new() };
        let mut client = DispatcherClient::new(channel);
        let probe_response =
            self.clock.timeout(self.timing.connect_timeout(), client.update_task_status(empty_request)).await;
        let reaches_leader = matches!(probe_response, Ok(Ok(_)));
        if reaches_leader {
            let previous_addr = self.lock_list().current_addr();
            self.lock_list().select_manager(&preferred_addr);
            // Close the connection to the previous manager, which would otherwise stay open unused.
            previous_addr.iter().for_each(|addr| self.peers.drop_connections_to(addr));
        }
        reaches_leader
    }

    /// Replaces the list of managers. The current manager stays selected if it is in the new list.
    pub fn set_managers(&self, managers: Vec<ManagerPeer>) {
        if !managers.is_empty() {
            self.lock_list().set_managers(managers);
        }
    }

    /// The known managers.
    pub fn known_managers(&self) -> Vec<ManagerPeer> {
        self.lock_list().managers.clone()
    }
}

#[derive(Debug, Default)]
struct ManagerList {
    /// This node's ID, which determines the order in which it tries the managers.
    node: String,
    managers: Vec<ManagerPeer>,
    /// The managers' addresses, in the order to try.
    order: Vec<String>,
    /// Index in `order` of the manager in use.
    used: usize,
    /// Fallback addresses that reach a manager.
    detours: Vec<String>,
    /// The join address (such as a load balancer's) that this node currently uses because no manager responded at its direct address.
    /// `None` while a direct address is in use.
    detour: Option<String>,
}

impl ManagerList {
    fn new(node: &str, managers: Vec<ManagerPeer>) -> Self {
        let mut manager_list = Self { node: node.to_owned(), ..Self::default() };
        manager_list.set_managers(managers);
        manager_list
    }

    fn set_managers(&mut self, managers: Vec<ManagerPeer>) {
        if self.managers == managers {
            return;
        }
        let addr_in_use = self.current_addr();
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
        addr_in_use.iter().for_each(|addr| self.select_manager(addr));
    }

    /// Sets the fallback addresses. Managers' own addresses are excluded, because they must be dropped when their manager is removed. A
    /// manager node keeps no fallbacks, because they would reconnect it to the old cluster if it formed a new one.
    fn set_fallback_addrs(&mut self, mut fallback_addrs: Vec<String>) {
        for manager in self.managers.iter().filter(|manager| !manager.node_id.is_empty()) {
            fallback_addrs.retain(|addr| *addr != manager.addr && manager.node_id != self.node);
        }
        self.detours = fallback_addrs;
    }

    fn current_addr(&self) -> Option<String> {
        self.detour.as_ref().or(self.order.get(self.used)).cloned()
    }

    fn select_manager(&mut self, addr: &str) {
        let index = self.order.iter().position(|candidate| candidate == addr);
        self.used = index.unwrap_or(self.used);
        self.detour = self.detours.iter().find(|candidate| index.is_none() && candidate.as_str() == addr).cloned();
    }

    /// Moves to the next manager and returns the previous one.
    fn advance_to_next_manager(&mut self) -> Option<String> {
        let failed_addr = self.current_addr();
        self.used = (self.used + 1) % self.order.len().max(1);
        failed_addr
    }

    fn addrs_to_try(&self) -> Vec<String> {
        let (earlier_addrs, remaining_addrs) = self.order.split_at(self.used);
        let fallbacks = self.detours.iter().filter(|addr| !self.order.contains(addr));
        remaining_addrs.iter().chain(earlier_addrs).chain(fallbacks).cloned().collect()
    }

    /// The preferred manager's address, if another is in use.
    fn unused_preferred_addr(&self) -> Option<String> {
        self.order.first().filter(|_| self.used > 0 || self.detour.is_some()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_cluster_api::ca_server::CaServer;
    use skep_cluster_model::env::AgentEnv;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::{Endpoint, Server};

    use super::*;
    use crate::testing::RespondingCa;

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
    fn manager_list_balances_nodes_evenly_after_a_manager_fails_or_is_added() {
        let three = managers(&["10.0.0.1:2377", "10.0.0.2:2377", "10.0.0.3:2377"]);
        let new_list = |number| ManagerList::new(&format!("node{number}"), three.clone());
        let mut nodes: Vec<ManagerList> = (0..1000).map(new_list).collect();
        let assert_even = |shares: BTreeMap<String, usize>, part: usize| {
            let even = |nodes: &usize| nodes.abs_diff(1000 / part) < 60;
            assert!(shares.len() == part && shares.values().all(even), "{shares:?}");
        };
        assert_even(shares(&nodes), 3);
        let is_first = |node: &&mut ManagerList| node.current_addr().as_deref() == Some("10.0.0.1:2377");
        nodes.iter_mut().filter(is_first).for_each(|node| drop(node.advance_to_next_manager()));
        assert_even(shares(&nodes), 2);

        // The nodes joined when there was only one manager.
        let new_list = |number| ManagerList::new(&format!("node{number}"), three[..1].to_vec());
        let mut nodes: Vec<ManagerList> = (0..1000).map(new_list).collect();
        nodes.iter_mut().for_each(|node| node.set_managers(three.clone()));
        assert_eq!(shares(&nodes).len(), 1, "who is in use stays in use");
        for node in &mut nodes {
            node.unused_preferred_addr().iter().for_each(|first| node.select_manager(first));
        }
        assert_even(shares(&nodes), 3);
    }

    #[test]
    fn failover_tries_every_manager_before_repeating() {
        let mut list = ManagerList::new("node", managers(&["a:1", "b:1", "c:1"]));
        let next = list.addrs_to_try();
        let tried: Vec<String> = (0..3).filter_map(|_| list.advance_to_next_manager()).collect();
        assert_eq!((tried, list.current_addr()), (next.clone(), next.first().cloned()));
        list.advance_to_next_manager();
        // Adding a manager does not reorder the others.
        list.set_managers(managers(&["c:1", "b:1", "a:1", "d:1"]));
        assert_eq!(list.current_addr().as_ref(), next.get(1));
        list.set_managers(managers(&["e:1"]));
        assert_eq!(list.current_addr().as_deref(), Some("e:1"));
    }

    #[tokio::test]
    async fn unresponsive_manager_does_not_block_manager_selection() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let responsive = listener.local_addr().unwrap().to_string();
        let serving = Server::builder().add_service(CaServer::new(RespondingCa));
        let serving = tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        let peers = Peers::with_connector(|addr| {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"));
            Ok(endpoint.map_err(|_| WireError::Address(addr.to_owned()))?.connect_lazy())
        });
        let list = managers(&[&silent.local_addr().unwrap().to_string(), &responsive]);
        // Allow for scheduling delays on a busy host.
        let timing = Timing::scaled(4.0);
        let managers = Managers::new(Arc::new(peers), "node", list, timing, AgentEnv::system().clock);
        while managers.lock_list().current_addr().as_ref() == Some(&responsive) {
            managers.fail_over();
        }
        managers.select_responsive_manager().await;
        assert_eq!(managers.lock_list().current_addr(), Some(responsive));
        serving.abort();
    }

    #[test]
    fn worker_tries_join_address_last_unless_it_belongs_to_manager() {
        let single_manager = |id: &str| vec![ManagerPeer { node_id: id.into(), addr: format!("{id}:1") }];
        let mut list = ManagerList::new("node", managers(&["balancer:1", "a:1"]));
        list.set_fallback_addrs(list.addrs_to_try());
        list.select_manager("balancer:1");
        list.set_managers(single_manager("a"));
        list.advance_to_next_manager();
        assert_eq!(list.current_addr().as_deref(), Some("balancer:1"));
        assert_eq!(list.unused_preferred_addr().as_deref(), Some("a:1"));
        list.set_managers(single_manager("b"));
        assert_eq!(list.addrs_to_try(), ["b:1", "balancer:1"]);
        // The node is promoted.
        list.set_managers(single_manager("node"));
        assert_eq!(list.addrs_to_try(), ["node:1"]);
        assert_eq!(list.current_addr().as_deref(), Some("node:1"));
    }

    #[test]
    fn manager_list_update_during_failover_does_not_deadlock() {
        let peers = Arc::new(Peers::with_connector(|_| Err(WireError::NoManagers)));
        let clock = AgentEnv::system().clock;
        let shared = Arc::new(Managers::new(peers, "node", managers(&["a:1"]), Timing::default(), clock));
        let (done, ends) = std::sync::mpsc::channel();
        for list in [managers(&["a:1"]), managers(&["b:1", "c:1"])] {
            let (shared, done) = (shared.clone(), done.clone());
            // The threads are not joined, because a deadlock would hang the test.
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
        (0..2).for_each(|_| ends.recv_timeout(skep_test_support::slow(std::time::Duration::from_secs(120))).unwrap());
    }
}
