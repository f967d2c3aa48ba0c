//! The operator's commands, and what they let each image expect.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt;
use skep_cluster_api::release_control_server::ReleaseControl;
use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    AcceptRouteRequest, CreateServiceRequest, ReleaseOptions, ReleaseState, StartReleaseRequest, Trial,
    UpdateServiceRequest, routes_server,
};
use skep_cluster_manager::releases::driver::ReleaseDriver;
use skep_cluster_manager::routes::{RouteResolver, protection};
use skep_cluster_model::testing::Fate;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Cluster, ProxySpec, Service};
use skep_cluster_store::{Store, update};
use skep_routes::{HostMatch, Schemes};
use tonic::Request;

use super::file::{File, HOST_PREFIXES, PATHS, Routes, pick};
use super::requests::{Outcome, send};
use crate::{SECOND, World};

const STACKS: [&str; 2] = ["prod", "staging"];

pub(super) struct Operator {
    world: World,
    driver: ReleaseDriver,
    /// Without it, requests are routed by the specs alone.
    is_remembered: bool,
    files: Vec<File>,
    /// The routes behind which the user has last put each image.
    expected: BTreeMap<String, Routes>,
    /// The stacks whose routes have changed while they had no login service. A name that is new then may mean another stack's.
    may_share_login: BTreeSet<&'static str>,
    log: Vec<String>,
}

impl Operator {
    pub(super) fn new(seed: u64, is_remembered: bool) -> Result<Self, String> {
        let world = World::at_level(2, seed, LEVEL);
        let (driver, log) = (world.control.release_driver(), vec![format!("seed {seed}")]);
        let mut operator = Self {
            world,
            driver,
            is_remembered,
            files: Vec::new(),
            expected: BTreeMap::new(),
            may_share_login: BTreeSet::new(),
            log,
        };
        operator.read_labels(true);
        operator.world.ticks(2);
        STACKS.into_iter().for_each(|stack| operator.deploy(stack, false, None));
        operator.ticks(20).map(|()| operator)
    }

    fn service(&self, stack: &str, name: &str) -> Option<Service> {
        self.world.view.existing_service(&format!("{stack}_{name}")).cloned()
    }

    fn read_labels(&mut self, traefik_labels: bool) {
        let mut cluster = Cluster::clone(self.world.view.cluster().unwrap());
        cluster.spec.proxy = Some(ProxySpec { enabled: true, traefik_labels, ..ProxySpec::default() });
        let mut actions = vec![update(cluster)];
        protection::guard(&mut RouteResolver::default(), &self.world.view, &mut actions, protection::Cause::default());
        self.world.apply(actions);
    }

    fn release(&mut self, stack: &str, file: &File, options: ReleaseOptions) -> bool {
        let options = Some(ReleaseOptions { progress_timeout_ns: 20 * SECOND, ..options });
        let mut request = StartReleaseRequest { stack: stack.to_owned(), options, ..Default::default() };
        for spec in file.specs(stack) {
            let change = match self.world.view.existing_service(&spec.annotations.name) {
                None => Change::CreateService(CreateServiceRequest { spec: Some(spec.into()) }),
                Some(it) => {
                    let (r#ref, version, spec) = (it.id.to_string(), it.meta.version, Some(spec.into()));
                    Change::UpdateService(UpdateServiceRequest { r#ref, version, spec, ..Default::default() })
                }
            };
            request.changes.push(Trial { change: Some(change) });
        }
        self.world.call_control(|it| ReleaseControl::start_release(it, Request::new(request)).now_or_never()).is_ok()
    }

    /// Routes that are declared by labels which the swarm does not read protect nothing.
    fn expect(&mut self, image: String, mut routes: Routes) {
        for index in
            (0..PATHS.len()).filter(|index| routes.are_labels[*index] && !self.world.view.reads_traefik_labels())
        {
            routes.checks[index] = None;
            routes.needs_tls &= index > 0;
        }
        self.expected.insert(image, routes);
    }

    /// The first task of an image that a rollback brings back has never been behind labels which the swarm no longer reads.
    fn forget_unread_labels(&mut self, stack: &str) {
        for (image, routes) in self.expected.clone().into_iter().filter(|(image, _)| image.starts_with(stack)) {
            if self.world.view.tasks().values().all(|it| !it.is_on_its_node() || it.spec.container.image != image) {
                self.expect(image, routes);
            }
        }
    }

    fn deploy(&mut self, stack: &str, atomic: bool, bad_service: Option<&str>) {
        let file = File::random(&self.world, self.files.len());
        self.log
            .push(format!("deploy {stack} {} {:?}, atomic {atomic}, bad {bad_service:?}", file.version, file.routes));
        bad_service.into_iter().for_each(|name| self.world.set_fate(&file.image(stack, name), Fate::Fails));
        if self.release(stack, &file, ReleaseOptions { atomic, ..ReleaseOptions::default() }) {
            self.expect(file.image(stack, "web"), file.routes);
        }
        self.files.push(file);
    }

    fn edit(&mut self, stack: &str, web: &Service) {
        let routes = Routes::random(&self.world);
        let is_done = self.world.update_service(&web.id, |spec| routes.write(stack, spec)).is_ok();
        self.log.push(format!("edit {} {routes:?}: {is_done}", web.spec.task.container.image));
        if is_done {
            // A rollback carries the edit into the earlier spec.
            let are_labels_read = self.world.view.reads_traefik_labels();
            for (_, older) in self.expected.iter_mut().filter(|(image, _)| image.starts_with(stack)) {
                let has_check =
                    |index: usize| routes.checks[index].is_some() && (are_labels_read || !routes.are_labels[index]);
                older.checks = [0, 1].map(|index| older.checks[index].filter(|_| has_check(index) || has_check(0)));
                older.needs_tls &= routes.needs_tls;
            }
            self.expect(web.spec.task.container.image.clone(), routes);
        }
    }

    /// The removal takes the hand edits with it, so an image that returns can expect only what its file and the edits have in common.
    fn remove_site(&mut self, stack: &str, web: &Service) {
        self.log.push(format!("service rm {stack}_web"));
        self.world.remove_service(&web.id).unwrap();
        for file in &self.files {
            let Some(expected) = self.expected.get_mut(&file.image(stack, "web")) else { continue };
            let has_check = |index: usize| file.routes.checks[index].or(file.routes.checks[0]).is_some();
            expected.checks = [0, 1].map(|index| expected.checks[index].filter(|_| has_check(index)));
            expected.needs_tls &= file.routes.needs_tls;
        }
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        let stack = pick(&self.world, &STACKS);
        let web = self.service(stack, "web");
        let is_idle = !skep_cluster_store::releases::is_active(self.world.view.latest_release(stack).unwrap());
        let choice = self.world.below(12);
        self.may_share_login.extend(Vec::from_iter(
            STACKS.into_iter().filter(|it| self.service(it, "auth").is_none() && (*it == stack || choice == 9)),
        ));
        match (choice, web) {
            (4 | 5, Some(web)) => self.edit(stack, &web),
            (6, Some(web)) => {
                let is_done = self.world.roll_back_service(&web.id).is_ok();
                self.forget_unread_labels(stack);
                self.log.push(format!("service rollback {stack}: {is_done}"));
            }
            (10, Some(web)) if is_idle => self.remove_site(stack, &web),
            (0..=6, _) => {
                self.deploy(stack, self.world.below(2) == 0, pick(&self.world, &[None, Some("web"), Some("worker")]))
            }
            (7, _) => {
                let file = self.files[self.world.below(self.files.len())].clone();
                let is_known = self.expected.contains_key(&file.image(stack, "web"));
                let is_done =
                    is_known && self.release(stack, &file, ReleaseOptions { rollback_to: 1, ..Default::default() });
                self.forget_unread_labels(stack);
                self.log.push(format!("stack rollback {stack} to {}: {is_done}", file.version));
            }
            (8, _) if is_idle => {
                if self.service(stack, "auth").is_some() {
                    self.may_share_login.remove(stack);
                }
                self.log.push(format!("service rm {stack}_auth"));
                self.service(stack, "auth").iter().for_each(|auth| self.world.remove_service(&auth.id).unwrap());
            }
            (9, _) => {
                self.log.push(format!("read labels: {}", !self.world.view.reads_traefik_labels()));
                self.read_labels(!self.world.view.reads_traefik_labels());
            }
            _ => {
                self.log.push("a new leader".to_owned());
                self.world.change_leader(0);
                self.driver = self.world.control.release_driver();
            }
        }
        self.ticks(pick(&self.world, &[1, 4, 12, 30, 70]))
    }

    fn ticks(&mut self, count: usize) -> Result<(), String> {
        for second in 0..count {
            // A failed release may be undone at any time.
            STACKS.into_iter().for_each(|stack| self.forget_unread_labels(stack));
            self.send_requests()
                .map_err(|violation| format!("{}\nafter {second} s: {violation}", self.log.join("\n")))?;
            self.world.tick();
            self.driver.step().now_or_never().unwrap();
            self.world.view = self.world.store.view();
        }
        self.log.push(format!("  {count} s"));
        Ok(())
    }

    fn send_requests(&self) -> Result<(), String> {
        let mut view = skep_cluster_store::View::clone(&self.world.view);
        if !self.is_remembered {
            view.apply_speculatively(&view.put_route_memories(&BTreeMap::new()), 0);
        }
        let table = RouteResolver::default().resolve(&view);
        let schemes = [Schemes::Http, Schemes::Https];
        for (stack, prefix, index, scheme) in itertools::iproduct!(STACKS, HOST_PREFIXES, 0..PATHS.len(), schemes) {
            let host = format!("{prefix}{stack}.internal");
            let request = format!("{scheme:?} {host}{}", PATHS[index]);
            let is_protected = |image: &&String| {
                let routes = &self.expected[*image];
                // A second host that is served beside the image's own has its own protection.
                let own_host = HostMatch::Exact(format!("{}{stack}.internal", routes.host_prefix));
                let is_served =
                    || table.services.iter().flat_map(|it| &it.routes).any(|it| it.matcher.host == own_host);
                (routes.checks[0].or(routes.checks[index]).is_some() || routes.needs_tls && scheme == Schemes::Http)
                    && (routes.host_prefix == prefix || !is_served())
            };
            match send(&view, &table, &host, PATHS[index], scheme) {
                Outcome::Login(name) if !name.starts_with(stack) && !self.may_share_login.contains(stack) => {
                    return Err(format!("{request} is checked by the login of {name}"));
                }
                Outcome::Reaches(images) => {
                    if let Some(image) = images.iter().find(is_protected) {
                        return Err(format!("{request} reaches {image} without its protection"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whatever has happened, a good deploy and `route accept` leave exactly what the file declares.
    pub(super) fn finish(mut self) -> Result<(), String> {
        self.may_share_login.extend(Vec::from_iter(STACKS.into_iter().filter(|it| self.service(it, "auth").is_none())));
        self.read_labels(true);
        STACKS.into_iter().for_each(|stack| self.deploy(stack, true, None));
        self.ticks(70)?;
        let holds = self.world.view.route_memories().into_values().flat_map(|memory| memory.holds);
        for hold in holds.filter(|hold| hold.until_update_of.is_none()) {
            let request = Request::new(AcceptRouteRequest { name: hold.region.to_string() });
            self.world.call_control(|it| routes_server::Routes::accept_route(it, request).now_or_never()).unwrap();
        }
        self.ticks(1)?;
        let (view, log) = (&self.world.view, self.log.join("\n"));
        let has_succeeded = view.latest_releases().all(|release| release.state() == ReleaseState::Succeeded);
        let holds = Vec::from_iter(view.route_memories().into_values().flat_map(|memory| memory.holds));
        if has_succeeded && holds.is_empty() {
            Ok(())
        } else {
            Err(format!("{log}\nsucceeded: {has_succeeded}, left: {holds:?}"))
        }
    }
}
