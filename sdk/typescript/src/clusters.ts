// The clusters of an application, and the one on which each of its topics lives.

/** How to reach a further cluster. */
export interface ClusterOptions {
  /** The URL of its HTTP API, or those of its members. */
  api?: string | readonly string[] | undefined;
  token?: string | undefined;
  /** A table for this cluster alone, with its own relay. Without one, a send with `outbox` is refused. */
  outboxTable?: string | undefined;
}

export interface Placement {
  /** A name from the option `clusters`. Default: the cluster of an earlier mention, or else `"default"`. */
  cluster?: string | undefined;
}

export const DEFAULT_CLUSTER = "default";

/** @internal */
export class Clusters<Client> {
  readonly clients = new Map<string, Client>();
  readonly #homes = new Map<string, string>();
  /** The dead-letter topics that are on the default cluster only because their source was unknown. */
  readonly #orphans: string[] = [];

  client(cluster = DEFAULT_CLUSTER): Client {
    const client = this.clients.get(cluster);
    if (client) return client;
    const known = [...this.clients.keys()].join(", ");
    throw new TypeError(`the application has no cluster "${cluster}", only ${known}; add it to the option clusters`);
  }

  /** Returns the client of a topic. Its first mention decides the cluster, because a send may follow at once. */
  place(topic: string, given: string | undefined): Client {
    const home = this.#homes.get(topic);
    const known = given ?? home ?? this.#homeOfSource(topic);
    const cluster = known ?? DEFAULT_CLUSTER;
    const client = this.client(cluster);
    if (home !== undefined && home !== cluster) {
      const remedy = "give cluster where the application first mentions it, or use another name";
      throw new TypeError(`${topic} is already on the cluster ${home}, so it cannot be on ${cluster}; ${remedy}`);
    }
    if (this.clients.size === 1 || home !== undefined) return client;
    if (cluster !== DEFAULT_CLUSTER) this.#checkOrphans(topic, cluster);
    else if (known === undefined && topic.endsWith(".dead")) this.#orphans.push(topic);
    this.#homes.set(topic, cluster);
    return client;
  }

  #checkOrphans(topic: string, cluster: string): void {
    for (const orphan of this.#orphans) {
      if (!orphan.slice(0, -".dead".length).startsWith(`${topic}.`) || this.#homeOfSource(orphan)) continue;
      const problem = `${orphan} is already on the cluster ${DEFAULT_CLUSTER}, but its source ${topic} is on ${cluster}`;
      throw new TypeError(`${problem}; mention the source first, or give both the option cluster`);
    }
  }

  /** Returns the cluster of TOPIC for the dead-letter topic TOPIC.SUBSCRIPTION.dead. */
  #homeOfSource(topic: string): string | undefined {
    const parts = topic.endsWith(".dead") ? topic.split(".") : [];
    for (let end = parts.length - 2; end > 0; end--) {
      const home = this.#homes.get(parts.slice(0, end).join("."));
      if (home !== undefined) return home;
    }
    return undefined;
  }
}

/** @internal `further` names the options that a cluster has in this runtime, beyond those of `ClusterOptions`. */
export function checkClusters(clusters: Record<string, ClusterOptions>, further: string[], defaultTable: string): void {
  if (typeof clusters !== "object" || Array.isArray(clusters)) {
    throw new TypeError("clusters must be an object from names to options, such as { eu: {} }");
  }
  const known = ["api", "token", "outboxTable", ...further];
  const tables = new Map([[DEFAULT_CLUSTER, defaultTable]]);
  for (const [name, options] of Object.entries(clusters)) {
    if (name === DEFAULT_CLUSTER) {
      throw new TypeError(`the cluster ${name} is the one of the client's own options; choose another name`);
    }
    if (!/^[a-z][a-z0-9_]{0,63}$/.test(name)) {
      throw new TypeError(`a cluster's name is a-z, then up to 63 of a-z, 0-9 and _, not "${name}"`);
    }
    if (Object(options) !== options) {
      throw new TypeError(`the options of the cluster ${name} must be an object with any of ${known.join(", ")}`);
    }
    const unknown = Object.keys(options).find((option) => !known.includes(option));
    if (unknown !== undefined)
      throw new TypeError(`${unknown} is not an option of a cluster; it has ${known.join(", ")}`);
    if (options.outboxTable === undefined) continue;
    checkUnshared(name, options.outboxTable, tables);
    tables.set(name, options.outboxTable);
  }
}

function checkUnshared(cluster: string, table: string, tables: Map<string, string>): void {
  for (const [other, known] of tables) {
    // A name without a schema may mean the table in any schema.
    if (!`.${table}`.endsWith(`.${known}`) && !known.endsWith(`.${table}`)) continue;
    const reason = "because a relay publishes all its rows to one cluster; give each its own";
    throw new TypeError(`the clusters ${other} and ${cluster} cannot share the outbox table ${table}, ${reason}`);
  }
}
