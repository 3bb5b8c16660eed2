//! Tests of the FastCGI codec.
