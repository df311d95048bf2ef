// Uses the client that `openapi-ts -i ./openapi.json -o generated` writes.

import * as db from "./generated";
import { client } from "./generated/client.gen";

async function main() {
  client.setConfig({ baseUrl: "http://127.0.0.1:8401" });
  const path = { key: "user/1 ä" };

  const made = await db.put({ path, headers: { "If-None-Match": "*" }, body: { name: "Ada" } });
  const got = await db.get({ path });

  // Only the first of two writes with the same version succeeds.
  const headers = { "If-Match": got.response!.headers.get("ETag")! };
  const first = await db.put({ path, headers, query: { ttl: 100.5 }, body: 2 });
  const second = await db.put({ path, headers, body: 3 });

  const { data: page } = await db.list({ query: { prefix: "user/", values: "true" } });
  const entries = page && "entries" in page ? page.entries : [];

  const { data: batch } = await db.batch({
    body: [
      { op: "get", ...path },
      { op: "incr", key: "visits", by: 2 ** 40 },
      { op: "put", key: "pixel", value: { $bytes: "AAEC" } },
      { op: "get", key: "pixel" },
    ],
  });

  const { data: snapshot } = await db.batch({
    body: { atomic: true, operations: [{ op: "get", ...path }, { op: "get", key: "closed" }] },
  });
  const commit = (id: string) => db.batch({
    headers: { "Idempotency-Key": id },
    body: {
      atomic: true,
      operations: [
        { op: "check", key: "closed", if_absent: true },
        { op: "put", ...path, value: 3, if_version: snapshot?.results[0].version },
        { op: "incr", key: "visits" },
      ],
    },
  });
  const committed = await commit("hey-api-1");
  const stale = await commit("hey-api-2");

  console.log(JSON.stringify({
    puts: [made, first, second].map(({ response }) => response!.status),
    got: got.data,
    refused: second.error?.type,
    listed: entries.map((entry) => [entry.key, "value" in entry && entry.value]),
    batch: batch?.results.map((result) => result.value),
    commits: [committed.data?.results.map((result) => result.status), stale.error?.key],
  }));
}

main();
