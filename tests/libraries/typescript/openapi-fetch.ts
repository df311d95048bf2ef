// Uses the types that `openapi-typescript openapi.json -o generated.ts` writes.

import createClient from "openapi-fetch";
import type { paths } from "./generated";

async function main() {
  const db = createClient<paths>({ baseUrl: "http://127.0.0.1:8401" });
  const path = { key: "user/1 ä" };

  const made = await db.PUT("/v1/kv/{key}", { params: { path, header: { "If-None-Match": "*" } }, body: { name: "Ada" } });
  const got = await db.GET("/v1/kv/{key}", { params: { path } });

  // Only the first of two writes with the same version succeeds.
  const header = { "If-Match": got.response.headers.get("ETag")! };
  const first = await db.PUT("/v1/kv/{key}", { params: { path, header, query: { ttl: 100.5 } }, body: 2 });
  const second = await db.PUT("/v1/kv/{key}", { params: { path, header }, body: 3 });

  const { data: page } = await db.GET("/v1/kv", { params: { query: { prefix: "user/", values: "true" } } });
  const entries = page && "entries" in page ? page.entries : [];

  const { data: batch } = await db.POST("/v1/batch", {
    body: [
      { op: "get", ...path },
      { op: "incr", key: "visits", by: 2 ** 40 },
      { op: "put", key: "pixel", value: { $bytes: "AAEC" } },
      { op: "get", key: "pixel" },
    ],
  });

  const { data: snapshot } = await db.POST("/v1/batch", {
    body: { atomic: true, operations: [{ op: "get", ...path }, { op: "get", key: "closed" }] },
  });
  const commit = (id: string) => db.POST("/v1/batch", {
    params: { header: { "Idempotency-Key": id } },
    body: {
      atomic: true,
      operations: [
        { op: "check", key: "closed", if_absent: true },
        { op: "put", ...path, value: 3, if_version: snapshot?.results[0].version },
        { op: "incr", key: "visits" },
      ],
    },
  });
  const committed = await commit("openapi-fetch-1");
  const stale = await commit("openapi-fetch-2");

  console.log(JSON.stringify({
    puts: [made, first, second].map(({ response }) => response.status),
    got: got.data,
    refused: second.error?.type,
    listed: entries.map((entry) => [entry.key, "value" in entry && entry.value]),
    batch: batch?.results.map((result) => result.value),
    commits: [committed.data?.results.map((result) => result.status), stale.error?.key],
  }));
}

main();
