//! Join tokens, without their secret keys.

/// A request to create a join token.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TokenRequest {
    /// The token's lifetime, seconds.
    #[prost(uint32, tag = "1")]
    pub seconds: u32,
    /// How many machines may join with the token.
    #[prost(uint32, tag = "2")]
    pub uses: u32,
}

/// The public information about a join token.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JoinToken {
    /// The token's id, which is not enough to join with.
    #[prost(string, tag = "1")]
    pub id: String,
    /// When the token expires, seconds since 1970.
    #[prost(uint64, tag = "2")]
    pub expires: u64,
    /// The total number of machines that may join with the token.
    #[prost(uint32, tag = "3")]
    pub uses: u32,
    /// The nodes that joined with the token.
    #[prost(uint32, repeated, tag = "4")]
    pub nodes: Vec<u32>,
}
