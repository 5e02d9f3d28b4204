//! The services that a booking calls.

use handover::Result;

/// Each service ignores a request whose idempotency `key` it has seen. `release` and `refund` name
/// an earlier request by its key, and succeed also if that request has never arrived.
pub(crate) trait Agency: Send + Sync + 'static {
    /// Returns the number of the ticket.
    fn book(&self, what: &str, trip: &str, key: String)
    -> impl Future<Output = Result<u64>> + Send;
    fn release(&self, booking: String, key: String) -> impl Future<Output = Result<()>> + Send;
    fn charge(&self, trip: &str, key: String) -> impl Future<Output = Result<()>> + Send;
    fn refund(&self, charge: String, key: String) -> impl Future<Output = Result<()>> + Send;
}
