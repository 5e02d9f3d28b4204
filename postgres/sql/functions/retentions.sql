-- The retention of each kind, for cancels whose caller does not know it, and for failed runs.

create or replace function handover.note_retentions(kinds text[], seconds float8[]) returns void language plpgsql as $$
begin
    -- A missing standby must not delay the start of a node.
    perform set_config('synchronous_commit', 'local', true);
    insert into handover.retentions as known (kind, retention)
    select kind, time_ * interval '1 second' from unnest(kinds, seconds) noted (kind, time_) order by kind
    on conflict (kind) do update set retention = excluded.retention where known.retention <> excluded.retention;
end $$;

create or replace function handover.retention_of(a_kind text, otherwise interval) returns interval language plpgsql stable as $$
begin
    return coalesce((select retention from handover.retentions where kind = a_kind collate "C"), otherwise);
end $$;

-- Whether a kind's failed runs stay until they are retried, replaced or dismissed. Nodes note seven days for a kind
-- without a retention of its own, and ten years for a kind with declared tasks. For a kind that sets
-- seven days, they add a second.
create or replace function handover.keeps_failures(a_kind text) returns boolean language plpgsql stable as $$
begin
    return not exists (select from handover.retentions
        where kind = a_kind collate "C" and retention <> interval '7 days' and retention < interval '3650 days');
end $$;
