//! Cache of resolved routes across configurations.
//!
//! An entry stays valid while its document and everything that routes refer to are unchanged.
//! Documents are shared, so pointer equality detects changes.

use std::collections::HashMap;
use std::sync::Arc;

use routing::config::input::Route;

use crate::resources::model::{
    AccessPolicy, AuthPolicy, Gateway, HttpFilter, HttpRoute, Model, RateLimitPolicy,
    ReferenceGrant, Service, TrafficPolicy,
};

/// All documents that route resolution depends on, other than the route itself.
#[derive(Debug)]
struct References {
    /// Whether the implicit default Gateway exists.
    is_implicit: bool,
    gateways: Vec<Arc<Gateway>>,
    services: Vec<Arc<Service>>,
    grants: Vec<Arc<ReferenceGrant>>,
    limits: Vec<Arc<RateLimitPolicy>>,
    access: Vec<Arc<AccessPolicy>>,
    auth: Vec<Arc<AuthPolicy>>,
    traffic: Vec<Arc<TrafficPolicy>>,
    filters: Vec<Arc<HttpFilter>>,
}

/// A cached route with its references resolved. The cache compares documents by pointer, so it
/// holds the source document to keep that address from being reused.
#[derive(Debug)]
pub(super) struct Resolved {
    document: Arc<HttpRoute>,
    pub(super) route: Arc<Route>,
}

/// Resolved routes of the previous configuration.
#[derive(Debug, Default)]
pub(crate) struct ResolvedRoutes {
    references: Option<References>,
    /// The resolved routes, in document order.
    routes: Vec<Resolved>,
    /// The backend index of each URL.
    urls: HashMap<String, usize>,
}

impl References {
    fn are_of(&self, model: &Model, is_implicit: bool) -> bool {
        let Self { gateways, services, grants, limits, access, .. } = self;
        self.is_implicit == is_implicit
            && are_same(gateways, &model.gateways)
            && are_same(services, &model.services)
            && are_same(grants, &model.grants)
            && are_same(limits, &model.policies)
            && are_same(access, &model.access)
            && are_same(&self.auth, &model.auth)
            && are_same(&self.traffic, &model.traffic)
            && are_same(&self.filters, &model.filters)
    }
}

fn are_same<T>(some: &[Arc<T>], others: &[Arc<T>]) -> bool {
    some.len() == others.len() && some.iter().zip(others).all(|(one, it)| Arc::ptr_eq(one, it))
}

impl ResolvedRoutes {
    /// Clears the cache of resolved routes if the backend index of a URL that is still in use has
    /// changed.
    pub(super) fn follow_urls(&mut self, urls: &HashMap<String, usize>) {
        if self.urls.iter().any(|(url, old)| urls.get(url).is_some_and(|new| new != old)) {
            self.routes.clear();
        }
        self.urls.clone_from(urls);
    }

    /// Updates the cache of resolved routes for `model`, and returns them in document order. Calls
    /// `resolve` for new or changed routes, or for all routes if a document that routes can refer
    /// to has changed.
    pub(super) fn follow(
        &mut self,
        model: &Model,
        is_implicit: bool,
        mut resolve: impl FnMut(&HttpRoute) -> Route,
    ) -> &[Resolved] {
        if !self.references.as_ref().is_some_and(|it| it.are_of(model, is_implicit)) {
            self.routes.clear();
            self.references = Some(References {
                is_implicit,
                gateways: model.gateways.clone(),
                services: model.services.clone(),
                grants: model.grants.clone(),
                limits: model.policies.clone(),
                access: model.access.clone(),
                auth: model.auth.clone(),
                traffic: model.traffic.clone(),
                filters: model.filters.clone(),
            });
        }
        // Skip the unchanged prefix and suffix, which usually hold most routes.
        let (old, new) = (&self.routes, &model.routes);
        let is_same = |(one, it): &(&Resolved, &Arc<HttpRoute>)| Arc::ptr_eq(&one.document, it);
        let begin = old.iter().zip(new).take_while(is_same).count();
        let ends = old[begin..].iter().rev().zip(new[begin..].iter().rev());
        let end = ends.take_while(is_same).count();
        let (old, new) = (begin..old.len() - end, &new[begin..new.len() - end]);
        let known = self.routes.drain(old).map(|it| (address(&it.document), it));
        let mut known: HashMap<usize, Resolved, rapidhash::fast::RandomState> = known.collect();
        let between = new.iter().map(|document| {
            known.remove(&address(document)).unwrap_or_else(|| Resolved {
                document: document.clone(),
                route: resolve(document).into(),
            })
        });
        let between: Vec<_> = between.collect();
        self.routes.splice(begin..begin, between);
        &self.routes
    }

    /// Clears the cache. After an error, entries may be incompletely resolved.
    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }
}

fn address(document: &Arc<HttpRoute>) -> usize {
    Arc::as_ptr(document).addr()
}
