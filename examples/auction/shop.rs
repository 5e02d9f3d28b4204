//! A stand-in for the services that an order calls.

use futures_util::future::BoxFuture;
use handover::Result;

use super::auction::Bid;

type Request = dyn Fn(String, String) -> BoxFuture<'static, Result<()>> + Send + Sync;

pub struct Shop(Box<Request>);

impl Shop {
    /// `request` gets an idempotency key, and the text of the request.
    pub fn new<F>(request: impl Fn(String, String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        Self(Box::new(move |key, text| Box::pin(request(key, text))))
    }

    pub async fn charge(&self, bid: &Bid, key: String) -> Result<()> {
        self.0(key, format!("charge {} {}", bid.bidder, bid.cents)).await
    }

    pub async fn refund(&self, charge: String, key: String) -> Result<()> {
        self.0(key, format!("refund {charge}")).await
    }

    pub async fn ship(&self, bid: &Bid, key: String) -> Result<()> {
        self.0(key, format!("ship to {}", bid.bidder)).await
    }
}
