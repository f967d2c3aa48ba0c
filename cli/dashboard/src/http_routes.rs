//! The swarm's HTTP routes, which a page requests while it shows them.

use axum::Json;
use axum::extract::State;
use skep_engine::filters::Filters;
use skep_engine::swarm::routes::ListedRoutes;

use crate::AppState;
use crate::failure::Result;

/// `GET /routes`
pub(crate) async fn list_routes(State(state): State<AppState>) -> Result<Json<ListedRoutes>> {
    Ok(Json(state.engine.swarm().await?.list_routes(&Filters::default(), true).await?))
}
