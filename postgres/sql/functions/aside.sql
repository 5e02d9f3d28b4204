-- A failed run that a forwarded signal replaces is set aside as NAME.failed-TAG. Its children keep
-- their names. core/src/aside.rs has the same formats.

create or replace function handover.aside_name(name text, tag text) returns text language sql stable as $$
    select case when octet_length(name) <= 239 then name else (
        -- The first 59 characters, also if the database's encoding is SQL_ASCII.
        select convert_from(substr(bytes, 1, at), 'UTF8') || '...'
        from convert_to(name, 'UTF8') bytes, generate_series(0, 239) at
        where get_byte(bytes, at) >> 6 <> 2 order by at offset 59 limit 1
    ) end || '.failed-' || tag
$$;

-- The name under which a run began.
create or replace function handover.first_name(name text, run uuid) returns text language sql immutable as $$
    select case when right(name, 16) = '.failed-' || handover.tag(run) then left(name, -16) else name end
$$;

-- The name of the row that tells what has become of a parent. `family` is from handover.parent_of.
create or replace function handover.parent_row(family text[]) returns text language plpgsql stable strict set enable_seqscan = off as $$
begin
    perform from handover.tasks where name = family[1] collate "C"
        and (handover.tag(run) = family[3] or (handover.tag(previous_run) = family[3] and previous_stage = 'cancelled'));
    if found then
        return family[1];
    end if;
    return handover.aside_name(family[1], family[3]);
end $$;

-- Copies the name's row, if it has a failure that needs an operator. Undos run under the first name.
create or replace function handover.set_aside(a_name text) returns void language plpgsql as $$
declare
    t handover.tasks;
begin
    select * into t from handover.tasks where name = a_name and stage = 'failed' and not dismissed for no key update;
    if not found then
        return;
    elsif t.undo is not null then
        t.undo := null;
        t.error := replace(t.error, ' (the run''s steps are not undone)', '') || ' (undone for the next run)';
        t.delete_after := clock_timestamp() + handover.retention_of(t.kind, interval '7 days');
    end if;
    t.state := handover.whole_state(a_name, t.state);
    t.name := handover.aside_name(a_name, handover.tag(t.run));
    t.waiters := null;
    t.previous_run := null;
    t.previous_stage := null;
    t.previous_owner := null;
    insert into handover.tasks overriding system value select (t).* on conflict (name) do nothing;
end $$;
