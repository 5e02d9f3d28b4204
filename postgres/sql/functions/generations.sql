-- Generations. An epoch is (generation << 40) + a counter, and must never go down.

-- The server's timeline, or null if a failover may leave it unchanged or it cannot be read.
create or replace function handover.timeline(is_ignored boolean) returns bigint language plpgsql stable as $$
begin
    if pg_is_in_recovery() then
        raise exception 'handover: this server is a standby' using errcode = 'read_only_sql_transaction';
    elsif is_ignored or current_setting('neon.timeline_id', true) <> '' then
        return null;
    end if;
    begin
        return ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint;
    exception when others then
        -- Managed services do not document the code with which they refuse.
        return null;
    end;
end $$;

-- Changes whenever the server restarts or is replaced, and when the table is restored.
create or replace function handover.server() returns text language sql stable as $$
    select (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint || '/' || pg_relation_filenode('handover.tasks')
$$;

-- Differs after a move by dump, but not on a standby. Null if the server hides it.
create or replace function handover.system_identifier() returns bigint language plpgsql as $$
begin
    return (select system_identifier from pg_control_system());
exception when others then
    return null;
end $$;

-- A promoted standby has a new timeline, and may lack the last epochs.
create or replace function handover.generation() returns bigint language plpgsql stable as $$
declare
    m handover.meta;
begin
    select * into m from handover.meta;
    return greatest(m.generation, coalesce(handover.timeline(m.ignores_timeline), 1) + m.generation_offset);
end $$;

-- Inserts the row of handover.meta if a tool has emptied the table, or has copied the schema without rows.
create or replace function handover.restore_meta(a_generation bigint) returns void language plpgsql as $$
begin
    if not exists (select from handover.meta) then
        insert into handover.meta (generation) values (a_generation) on conflict do nothing;
    end if;
end $$;

-- Moves each identity column's sequence past its rows. Logical replication, and other tools that copy
-- only rows, leave the sequences behind: new runs and signals would overtake old ones, and ids would
-- collide. Skips the sequences that the caller may not change.
create or replace function handover.catch_up_sequences() returns void language plpgsql as $$
declare
    it record;
    newest bigint;
begin
    for it in
        select c.oid::regclass as table_, attname, pg_get_serial_sequence(c.oid::regclass::text, attname) as sequence
        from pg_class c join pg_attribute on attrelid = c.oid
        where relnamespace = (select relnamespace from pg_class where oid = 'handover.tasks'::regclass) and relkind = 'r'
            and attidentity <> '' and not attisdropped
    loop
        continue when not (has_sequence_privilege(it.sequence, 'update') and has_sequence_privilege(it.sequence, 'usage, select'));
        -- A child's number is 2^48 lower for each ancestor.
        execute format('select max(%I & ((1::bigint << 48) - 1)) from %s', it.attname, it.table_) into newest;
        if newest > coalesce(pg_sequence_last_value(it.sequence), 0) then
            perform setval(it.sequence, newest);
        end if;
    end loop;
end $$;

-- The generation in which to give epochs. `seen` is the highest epoch that the calling node has
-- seen. A new generation begins if the database may have lost writes. An old primary is refused.
create or replace function handover.checked_generation(seen bigint) returns bigint language plpgsql set lock_timeout = '2s' set jit = off as $$
declare
    m handover.meta;
    timeline bigint;
    given bigint;
    newest bigint;
    known bigint;
begin
    select * into m from handover.meta;
    if not found then
        perform handover.restore_meta(seen >> 40);
        select * into m from handover.meta;
    end if;
    for is_locked in 0 .. 1 loop
        timeline := handover.timeline(m.ignores_timeline);
        given := coalesce(timeline, 1) + m.generation_offset;
        if m.generation = given and m.server = handover.server()
            and seen <= (given << 40) + coalesce(pg_sequence_last_value('handover.epochs'), 0) then
            return given;
        end if;
        select * into m from handover.meta for update;
    end loop;
    select coalesce(max(epoch), 0) into newest from handover.tasks;
    known := greatest(given, m.generation, newest >> 40);
    if known < seen >> 40 then
        raise exception 'handover: this server is at generation %, but the node has seen generation %: stop this old primary, or if you have restored it from a backup, run: select handover.restored()',
            known, seen >> 40 using errcode = 'HO002';
    end if;
    if given < known or (timeline is null and m.server <> handover.server())
        -- The source of a move may come back, and must then be recognisable as outdated.
        or m.system_identifier <> handover.system_identifier()
        -- Logical replication copies no sequence, and the rows with the newest epochs may have expired.
        or (given = m.generation and m.server <> handover.server() and pg_sequence_last_value('handover.epochs') is null)
        or greatest(newest, seen) > (given << 40) + coalesce(pg_sequence_last_value('handover.epochs'), 0) then
        given := known + 1;
    end if;
    if given <> m.generation then
        perform handover.catch_up_sequences();
    end if;
    update handover.meta set generation = given, generation_offset = given - coalesce(timeline, 1), server = handover.server(),
        system_identifier = handover.system_identifier(),
        generation_ms = case when given <> m.generation then handover.unix_ms(clock_timestamp()) else m.generation_ms end;
    -- The node refuses every lower generation from now on, so a crash must not take this one back.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    return given;
end $$;

-- A new epoch for a row. Returns null if the row is ahead, because it was copied in from another
-- database. The next call then checks the generation again.
create or replace function handover.next_epoch(generation bigint, earlier bigint) returns bigint language plpgsql as $$
declare
    epoch bigint := (generation << 40) + nextval('handover.epochs');
begin
    if epoch <= earlier then
        update handover.meta set server = '';
        return null;
    end if;
    return epoch;
end $$;
