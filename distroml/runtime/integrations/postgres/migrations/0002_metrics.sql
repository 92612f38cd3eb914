-- How far each stream of history is copied. It moves in the transaction of the points.
CREATE TABLE metric_cursors (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    generation integer,
    rank integer,
    next_seq bigint NOT NULL,
    dropped_records bigint NOT NULL,
    PRIMARY KEY (run_key, generation, rank)
);

-- All that was reported, including steps that were done again later.
CREATE TABLE metric_points (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    generation integer,
    rank integer,
    step bigint,
    epoch bigint NOT NULL,
    reported_at timestamptz,
    value double precision NOT NULL,
    name text COLLATE "C",
    PRIMARY KEY (run_key, name, step, generation, rank)
);

CREATE TABLE metric_ranges (
    run_key bigint REFERENCES runs ON DELETE CASCADE,
    name text COLLATE "C",
    generation integer,
    rank integer,
    first_step bigint NOT NULL,
    last_step bigint NOT NULL,
    PRIMARY KEY (run_key, name, generation, rank)
);

-- One value for each step, as in the API: that of the newest generation that passed it, from its lowest rank.
CREATE VIEW metrics AS
SELECT run_key, name, step, value, epoch, generation, rank, reported_at
FROM metric_points point
WHERE NOT EXISTS (
    SELECT FROM metric_ranges other
    WHERE other.run_key = point.run_key AND other.name = point.name
        AND (other.generation, -other.rank) > (point.generation, -point.rank)
        AND point.step BETWEEN other.first_step AND other.last_step
);
