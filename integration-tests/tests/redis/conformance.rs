//! The suite that every store passes, on one server.

use integration_tests::servers::redis::RedisServer;

use crate::support::Common;

lock_core::conformance_tests!(Common::new(RedisServer::shared(), RedisServer::url));
