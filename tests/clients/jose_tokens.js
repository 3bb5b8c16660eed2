// Prints a key set and tokens made by jose. Usage: node jose_tokens.js ISSUER
"use strict";

async function main() {
  const { exportJWK, generateKeyPair, SignJWT } = await import(require.resolve("jose"));
  const output = { keys: { keys: [] }, valid: {} };
  for (const alg of ["RS256", "PS512", "ES256", "ES384", "ES512", "EdDSA", "Ed25519"]) {
    const { publicKey, privateKey } = await generateKeyPair(alg);
    output.keys.keys.push({ ...(await exportJWK(publicKey)), kid: alg, alg, use: "sig" });
    const token = new SignJWT({ iss: process.argv[2], aud: "shop", sub: "alice" });
    output.valid[alg] = await token.setProtectedHeader({ alg, kid: alg }).setExpirationTime("1h").sign(privateKey);
  }
  console.log(JSON.stringify(output));
}

main();
