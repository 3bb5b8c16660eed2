//! Seeds and IDs from the kernel's random number generator.

/// Random bytes from `getrandom`.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())
        .map_err(|error| format!("the system gives no random numbers: {error}"))?;
    Ok(bytes)
}

/// A random ID of 40 hexadecimal digits.
pub(crate) fn random_hex() -> Result<String, String> {
    random::<20>().map(hex::encode)
}
