//! The last known state of all watched objects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use controlplane::mesh::Snapshot;
use credentials::Credentials;
use documents::resources::model::Id;

use super::kind::Kind;
use super::objects::{Content, EndpointSlice, Object, Service};
use super::status::{Problem, StatusBook};

/// An event of a watch.
pub(super) enum Event {
    /// A complete list of the objects of one kind. Stored objects missing from it are deleted.
    Listed(Kind, Vec<Object>),
    Applied(Box<Object>),
    Deleted(Kind, Id),
    /// A gateway has received a new mesh configuration, or a new mesh certificate.
    Mesh(Arc<Snapshot>),
}

/// The effect of a batch of events. Status-only changes are omitted.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The changed objects, except for EndpointSlices.
    pub(super) objects: Vec<(Kind, Id)>,
    /// The Services whose EndpointSlices have changed.
    pub(super) endpoints: HashSet<Id>,
    /// The latest mesh configuration and certificate of the gateway, if the batch of events changed
    /// them.
    pub(super) mesh: Option<Arc<Snapshot>>,
}

/// All objects by kind and name.
pub(super) struct Store {
    objects: HashMap<Kind, BTreeMap<Id, Arc<Object>>>,
    /// The names of each Service's EndpointSlices.
    slices: HashMap<Id, BTreeSet<Id>>,
    kinds: Vec<Kind>,
    unlisted: HashSet<Kind>,
    book: Arc<StatusBook>,
}

impl Store {
    pub(super) fn new(kinds: &[Kind], book: Arc<StatusBook>) -> Self {
        let unlisted = kinds.iter().copied().collect();
        Self {
            objects: HashMap::new(),
            slices: HashMap::new(),
            kinds: kinds.into(),
            unlisted,
            book,
        }
    }

    /// Whether the initial list of every watched kind has arrived. Until then, a route could be
    /// served without its AccessPolicy.
    pub(super) fn is_complete(&self) -> bool {
        self.unlisted.is_empty()
    }

    /// Whether the controller watches this kind.
    pub(super) fn watches(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }

    pub(super) fn apply(&mut self, event: Event, changes: &mut Changes) {
        match event {
            Event::Applied(object) => self.insert(*object, changes),
            Event::Deleted(kind, id) => self.remove(kind, &id, changes),
            Event::Mesh(snapshot) => changes.mesh = Some(snapshot),
            Event::Listed(kind, objects) => {
                self.unlisted.remove(&kind);
                let listed: HashSet<_> = objects.iter().map(|object| &object.id).collect();
                let known = self.all(kind).map(|object| &object.id);
                let gone: Vec<_> = known.filter(|id| !listed.contains(id)).cloned().collect();
                gone.iter().for_each(|id| self.remove(kind, id, changes));
                objects.into_iter().for_each(|object| self.insert(object, changes));
            }
        }
    }

    fn insert(&mut self, mut object: Object, changes: &mut Changes) {
        let (kind, id) = (object.kind, object.id.clone());
        if let Some(observed) = object.observed.take() {
            self.book.observe(kind, &id, *observed);
        }
        if self.get(kind, &id).is_some_and(|old| old.checksum == object.checksum) {
            return;
        }
        self.unlink(kind, &id, changes);
        match &object.content {
            Content::EndpointSlice(slice) => {
                self.slices.entry(slice.service.clone()).or_default().insert(id.clone());
                changes.endpoints.insert(slice.service.clone());
            }
            _ => changes.objects.push((kind, id.clone())),
        }
        self.objects.entry(kind).or_default().insert(id, Arc::new(object));
    }

    fn remove(&mut self, kind: Kind, id: &Id, changes: &mut Changes) {
        self.book.forget(kind, id);
        self.unlink(kind, id, changes);
        if kind != Kind::EndpointSlice {
            changes.objects.push((kind, id.clone()));
        }
    }

    fn unlink(&mut self, kind: Kind, id: &Id, changes: &mut Changes) {
        let old = self.objects.get_mut(&kind).and_then(|objects| objects.remove(id));
        if let Some(Content::EndpointSlice(slice)) = old.as_ref().map(|old| &old.content) {
            changes.endpoints.insert(slice.service.clone());
            let names = self.slices.entry(slice.service.clone()).or_default();
            names.remove(id);
            if names.is_empty() {
                self.slices.remove(&slice.service);
            }
        }
    }

    pub(super) fn get(&self, kind: Kind, id: &Id) -> Option<&Arc<Object>> {
        self.objects.get(&kind)?.get(id)
    }

    /// The objects of a kind, by namespace and name.
    pub(super) fn all(&self, kind: Kind) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.get(&kind).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn in_namespace<'s>(
        &'s self,
        kind: Kind,
        namespace: &str,
    ) -> impl Iterator<Item = &'s Arc<Object>> + use<'s> {
        let first = Id { namespace: namespace.into(), name: String::new() };
        let rest = self.objects.get(&kind).map(|objects| objects.range(&first..));
        let own =
            rest.into_iter().flatten().take_while(move |(id, _)| id.namespace == first.namespace);
        own.map(|(_, object)| object)
    }

    /// The objects of these kinds in the order in which they win conflicts: by age, then by name.
    pub(super) fn oldest_first(&self, kinds: &[Kind]) -> Vec<&Object> {
        let mut all: Vec<_> =
            kinds.iter().flat_map(|kind| self.all(*kind)).map(|it| &**it).collect();
        all.sort_by_key(|object| object.created_us);
        all
    }

    pub(super) fn slices_of(&self, service: &Id) -> impl Iterator<Item = &EndpointSlice> {
        let names = self.slices.get(service).into_iter().flatten();
        names.filter_map(|id| match &self.get(Kind::EndpointSlice, id)?.content {
            Content::EndpointSlice(slice) => Some(slice),
            _ => None,
        })
    }
}

/// Follows references between Kubernetes objects, and records which objects are referenced. A
/// change to an unreferenced Service, Secret, ConfigMap or Namespace then needs no new
/// configuration.
pub(super) struct Resolver<'s> {
    pub(super) store: &'s Store,
    targets: RefCell<HashSet<(Kind, Id)>>,
}

impl<'s> Resolver<'s> {
    pub(super) fn new(store: &'s Store) -> Self {
        Self { store, targets: RefCell::default() }
    }

    pub(super) fn into_targets(self) -> HashSet<(Kind, Id)> {
        self.targets.into_inner()
    }

    pub(super) fn get(&self, kind: Kind, id: &Id) -> Option<&'s Object> {
        self.targets.borrow_mut().insert((kind, id.clone()));
        self.store.get(kind, id).map(|object| &**object)
    }

    /// Whether a Service has an endpoint that serves. The Service is recorded as a target of the
    /// kind EndpointSlice.
    pub(super) fn has_endpoints(&self, service: &Id) -> bool {
        self.targets.borrow_mut().insert((Kind::EndpointSlice, service.clone()));
        let mut endpoints = self.store.slices_of(service).flat_map(|slice| &slice.endpoints);
        endpoints.any(|endpoint| endpoint.is_ready || endpoint.is_draining)
    }

    /// The Service behind a `backendRef`.
    pub(super) fn service(&self, id: &Id) -> Result<&'s Service, Problem> {
        match self.get(Kind::Service, id).map(|object| &object.content) {
            Some(Content::Service(service)) => Ok(service),
            Some(Content::Invalid(reason)) => {
                Err(Problem::new("BackendNotFound", format!("Service {id}: {reason}")))
            }
            _ => Err(Problem::new("BackendNotFound", format!("there is no Service {id}"))),
        }
    }

    /// The API keys and users in a Secret.
    pub(super) fn credentials(&self, id: &Id) -> Option<Arc<Credentials>> {
        match &self.get(Kind::OpaqueSecret, id)?.content {
            Content::Credentials(credentials, ..) => Some(credentials.clone()),
            _ => None,
        }
    }

    /// The CA certificates in a ConfigMap.
    pub(super) fn authorities(&self, id: &Id) -> Result<&'s str, Problem> {
        match self.get(Kind::ConfigMap, id).map(|object| &object.content) {
            Some(Content::Authorities(pem)) => Ok(pem),
            _ => {
                let message = format!("there is no ConfigMap {id} with ca.crt");
                Err(Problem::new("InvalidCACertificateRef", message))
            }
        }
    }

    /// Checks that a reference stays in its namespace, or has a ReferenceGrant.
    pub(super) fn permit(&self, from: &Object, kind: Kind, to: &Id) -> Result<(), Problem> {
        let (from_kind, namespace) = (from.kind.name(), &from.id.namespace);
        let allows = |object: &Arc<Object>| matches!(&object.content, Content::Grant(grant) if grant.allows((from_kind, namespace), (kind.name(), to)));
        if *namespace == to.namespace
            || self.store.in_namespace(Kind::ReferenceGrant, &to.namespace).any(allows)
        {
            return Ok(());
        }
        let message = format!(
            "no ReferenceGrant allows the kind {from_kind} in {namespace} to refer to {} {to}",
            kind.name()
        );
        Err(Problem::new("RefNotPermitted", message))
    }
}
