-- What the replicated log says of runs. A row is never replaced by one of a lower log_index.

CREATE TABLE clusters (
    cluster_uid text PRIMARY KEY,
    cluster_id text NOT NULL,
    first_seen_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE runs (
    run_key bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    cluster_uid text NOT NULL REFERENCES clusters,
    job_id text NOT NULL,
    run_id text NOT NULL,
    name text NOT NULL,
    project text NOT NULL,
    project_uid text NOT NULL,
    submitted_by text NOT NULL,
    tags jsonb NOT NULL,
    notes text,
    group_name text,
    spec jsonb NOT NULL,
    status text NOT NULL,
    outcome text,
    reason text NOT NULL,
    restarts bigint NOT NULL,
    result jsonb,
    imported boolean NOT NULL,
    created_at timestamptz,
    started_at timestamptz,
    finished_at timestamptz,
    forgotten_at timestamptz,
    submit_index bigint NOT NULL,
    log_index bigint NOT NULL,
    record bytea NOT NULL, -- for the API: the job as the cluster had it, in MessagePack
    UNIQUE (job_id, cluster_uid, submit_index)
);
CREATE INDEX ON runs (run_id);
CREATE INDEX ON runs (cluster_uid, submit_index);

CREATE TABLE states (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    log_index bigint,
    entered_at timestamptz,
    status text NOT NULL,
    reason text NOT NULL,
    generation bigint NOT NULL,
    inferred boolean NOT NULL,
    PRIMARY KEY (run_key, log_index)
);

CREATE TABLE generations (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    generation bigint,
    reason text NOT NULL,
    planned boolean NOT NULL,
    world_size integer NOT NULL,
    nodes text[] NOT NULL,
    resume_step bigint NOT NULL,
    checkpoint_step bigint,
    formed_at timestamptz,
    running_at timestamptz,
    log_index bigint NOT NULL,
    PRIMARY KEY (run_key, generation)
);

CREATE TABLE incidents (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    incident bigint,
    generation bigint NOT NULL,
    next_generation bigint,
    kind text NOT NULL,
    reason text NOT NULL,
    node text,
    rank integer,
    exit_code bigint,
    signal text,
    error text,
    traceback text,
    last_lines text[],
    highest_step bigint NOT NULL,
    steps_lost bigint,
    observed_at timestamptz,
    recovered_at timestamptz,
    phases_ms jsonb NOT NULL,
    log_index bigint NOT NULL,
    PRIMARY KEY (run_key, incident)
);

CREATE TABLE checkpoints (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    step bigint,
    generation bigint,
    epoch bigint NOT NULL,
    status text NOT NULL,
    reason text NOT NULL,
    store text NOT NULL,
    directory text NOT NULL,
    manifest_sha256 text NOT NULL,
    size_bytes bigint NOT NULL,
    shards integer NOT NULL,
    metric double precision,
    committed_at timestamptz,
    retired_at timestamptz,
    log_index bigint NOT NULL,
    PRIMARY KEY (run_key, step, generation)
);

-- Keeps a voter that comes late from writing an erased run again.
CREATE TABLE erased_runs (
    cluster_uid text REFERENCES clusters,
    job_id text,
    submit_index bigint,
    erased_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (cluster_uid, job_id, submit_index)
);
