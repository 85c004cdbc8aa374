//! The HTTP status codes that kube-vip tells apart (RFC 9110, section 15; RFC 6585).

pub(crate) const OK: u16 = 200;
pub(crate) const CREATED: u16 = 201;
pub(crate) const UNAUTHORIZED: u16 = 401;
pub(crate) const FORBIDDEN: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const CONFLICT: u16 = 409;
pub(crate) const UNPROCESSABLE: u16 = 422;
pub(crate) const TOO_MANY_REQUESTS: u16 = 429;
pub(crate) const FIRST_SERVER_ERROR: u16 = 500;
