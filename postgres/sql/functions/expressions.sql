-- Expressions of indexes and defaults. Rebuild the indexes if a result changes.

create or replace function handover.unix_ms(at timestamptz) returns bigint language sql stable as $$
    select floor(date_part('epoch', at) * 1000)::bigint
$$;

-- A time in Unix milliseconds, or else the milliseconds in the run's id.
create or replace function handover.time_ms(known bigint, run uuid) returns bigint language sql immutable as $$
    select coalesce(known, ('x' || encode(substr(uuid_send(run), 1, 6), 'hex'))::bit(48)::bigint)
$$;

-- The stage, 'paused' or 'quarantined', or null for a run that is not listed because a node keeps it.
create or replace function handover.listed_stage(stage text, paused boolean, quarantine text, keeper text) returns text language sql immutable as $$
    select case
        when stage <> 'started' then stage
        when quarantine is not null then 'quarantined'
        when paused then 'paused'
        when keeper is null then 'started'
    end
$$;

-- Whether a name has the mark of an attached child. Most names are spared the regular expression.
create or replace function handover.is_attached(name text) returns boolean language sql immutable as $$
    select case when name like '%~%' then name ~ '~[0-9a-f]{8}/' else false end
$$;
