-- The retention of each kind, for cancels whose caller does not know it.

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
