-- A cancellation beside a fenced transaction. The cancellation must not wait, because the fenced
-- transaction may need a row that the canceller has locked. So it revokes the run's token, and the
-- fenced transaction fails when it commits.

-- Revokes the token of a run whose row the caller has locked. Waits only for transactions that are
-- committing.
create or replace function handover.revoke_token(a_name text, a_run uuid) returns void language plpgsql as $$
begin
    perform pg_advisory_xact_lock(1751215720, hashtext('handover.' || a_name || a_run));
    insert into handover.fences (name, run, revoked_by) values (a_name, a_run, txid_current()) on conflict do nothing;
end $$;

-- The trigger that runs when a fenced transaction commits.
create or replace function handover.check_fence() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $$
begin
    delete from handover.fences where ctid = new.ctid and revoked_by is null;
    -- A cancellation that has not committed holds this lock.
    if pg_try_advisory_xact_lock_shared(1751215720, hashtext('handover.' || new.name || new.run)) then
        begin
            -- Unlike a query, the unique index also finds a revocation that is newer than the snapshot.
            insert into handover.fences (name, run, revoked_by) values (new.name, new.run, 0);
            raise sqlstate 'HO999';
        exception when sqlstate 'HO999' then
            return null;
        when unique_violation then
            -- A step may cancel its own task.
            if exists (select from handover.fences where name = new.name and run = new.run and revoked_by = txid_current()) then
                return null;
            end if;
        end;
    end if;
    raise exception 'handover: another transaction has cancelled % during this fenced transaction', new.name using errcode = 'HO001';
end $$;

-- Deletes the revocation of a run's token, if there is one. Returns false while a transaction that
-- was open at the cancellation may still commit.
create or replace function handover.forget_revocation(a_name text, a_run uuid) returns boolean language plpgsql as $$
begin
    if exists (select from handover.tasks where name = a_name and run = a_run and has_open_fence) then
        perform from handover.tasks where name = a_name for update skip locked;
        if not found then
            return false;
        end if;
        update handover.tasks set has_open_fence = false where name = a_name and run = a_run;
    end if;
    delete from handover.fences where name = a_name and run = a_run and revoked_by is not null;
    return true;
end $$;
